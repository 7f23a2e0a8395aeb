"""The worker's side of the protocol, as pure coroutines that real and simulated workers both run."""
