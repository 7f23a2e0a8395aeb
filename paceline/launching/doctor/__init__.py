"""`paceline doctor`: `machine.py` examines this host, `connection.py` the way to a server, and both return findings."""
