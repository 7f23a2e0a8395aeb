"""Connect the machines' weights to the run, for its updates and checkpoints.

1. `worker.py` is the `Exchange` that every machine calls.
2. `step_reports.py` runs on the leader if the machines are the run's only worker. It reports each step, and lets every
   machine step its optimizer. `stage_files.py` saves and loads what each one holds.
3. `solo_state.py` shows the optimizer's state to a machine that reads it alone.
4. `step_start.py` and `checkpointer.py` let the leader of a range of machines save after it has lost another one.
"""
