"""The run folder.

1. `run.py` has `Run`, which creates and opens a folder. `folder_lock.py` keeps a second launcher out of it.
2. `checkpoints/` writes, verifies and transfers checkpoints. `export.py` turns one into a file of weights.
3. `events/` writes and reads the event logs, and adds them up.
4. `resumed_settings.py` compares a resume's settings with the stored ones, and `resume_undo.py` undoes a failed resume.
"""
