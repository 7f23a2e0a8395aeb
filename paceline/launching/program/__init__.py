"""Run a program that has never heard of paceline, for `paceline run -- COMMAND` and the machines that join it.

Each machine or worker runs its own copy of the command. A copy may start further processes, and nobody knows in advance
which of them trains. So every Python process of the copy is prepared alike, and the one that builds a Trainer joins.

`command.py` finds the program, and `copies.py` starts and watches its copies on one host. Inside a copy,
`site/sitecustomize.py` runs first, and calls `preparation.py` and `integrations/unmodified.py`. `channel.py` connects
the two sides. `standby.py` lets further copies import their libraries while they wait for the first.
`output.py` carries what a copy prints.
"""
