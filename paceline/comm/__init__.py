"""Communication between processes: transport, collective algorithms and network emulation."""
