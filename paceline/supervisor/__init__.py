"""Start, watch and end child processes. This package knows no run and no mode, and imports no PyTorch.

1. `child.py` starts one process, signals it and waits for it. `output.py` has the pipe for what it prints.
2. `supervisor.py` watches several children: it passes on their output, reports their exits, and kills them at a
   deadline. What an exit means, such as a restart, is for its caller to decide.
3. `lifeline.py` is the child's side. It ends a process whose parent has died.
4. `descendants.py` reaches processes that are not children of this one.

Only two other files start processes: the fork server, and the pool of a federated simulation. Both fork, so that
their children share what is already imported.
"""
