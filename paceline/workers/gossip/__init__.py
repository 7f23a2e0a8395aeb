"""The gossip backend, `via = "gossip"`: each worker trains its own model and averages it with its neighbours'."""
