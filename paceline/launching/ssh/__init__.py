"""`paceline run --hosts`: start the other machines over the system's `ssh`. Nothing here imports PyTorch.

Each host gets one ssh session, which carries everything on its standard input and output. So sshd need not allow
forwarding. At the far end, an *agent* listens on loopback and runs `paceline join --fetch`, which takes that port for
the run's. The agent outlasts a dropped session, and the next session attaches to it.

On the first machine, read in this order:

- `remote_hosts.py` is what a launcher uses.
- `login.py` is one session, with the command of `options.py` and a shell script of `scripts.py`. `route.py` repeats one
  that has dropped, and `failures.py` turns what a failed one has printed into a cause and a fix.
- `preparation.py` looks for an environment with `find_python.py`. `setup/` builds one, and sends the data. `folders.py`
  says where they go.
- `host_driver.py` serves one host for the life of the run, and dials it again. `advice.py` says what one lacks.
- `environment.py` chooses the variables that a host gets, and `questions.py` answers when its program reads one.

Both ends share `messages.py`, and `tunnel.py`, which carries many connections over one session.

On a host, `session.py` is what a login starts. It becomes the agent of `agent.py`, or attaches to the running one.
`join_process.py` is the agent's `paceline join`, and `leftovers.py` ends what a crashed run has left.
`built_environment.py` keeps a program's caches in paceline's folder.
"""
