"""`paceline run --ddp`: start a program that is written for torchrun, and carry its collectives over one port.

1. `launcher.py` opens the run. `launch_commands.py` removes a launcher such as `torchrun` from its command.
2. `hub.py` runs in a thread of that process. It drives `protocol/ddp/`, and relays between ranks.
3. `agent.py` starts and watches the ranks of one node, in `paceline run` and in each `paceline join`. It talks to the
   hub through `hub_link.py`.
4. `rank.py` runs inside the program, and connects `paceline.ddp.backend` to the other ranks.
"""
