"""`paceline doctor`: each of these modules returns `findings.py`.

`machine.py` examines this machine, `connection.py` the way to a server, and `host.py` a machine of `--hosts`.
"""
