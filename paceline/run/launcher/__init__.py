"""Open a run on this host and supervise it, or join one from another host.

To open a run:

1. `modes.py` and `counting.py` check and complete the job's settings.
2. `launcher.py` drives the run from its start to its end. `children.py` has its servers and workers, each of which is a
   `launched_process.py`, and `local_programs.py` has the copies of its command.
3. After a failure, `failure_report.py` finds the cause, and `server_recovery.py` returns to a checkpoint.
4. `threads.py` uses threads in place of processes. Under torchrun, srun or mpirun, `external_launcher.py` leaves the
   launcher's work to `server_daemon.py`.

To join one:

1. `script_restart.py` joins, and runs the script again at a restart. `joined_program.py` adapts it to a command.
2. `joined_worker.py` takes a slot. Before that, the processes of one worker meet in `joined_machine.py` or in
   `joined_ranks.py`.
3. `device_processes.py` and `follower_processes.py` start this host's further processes.
4. `mirror.py` keeps a copy of the run's checkpoints.
"""
