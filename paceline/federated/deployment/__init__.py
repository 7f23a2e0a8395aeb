"""Run a federation on real hosts: site keys, the wire protocol, and the socket drivers of `Server` and `Site`."""
