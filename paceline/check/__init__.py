"""`paceline check --machines N -- COMMAND`: compare a few steps of a program in one process and on several machines.

The command runs four times: twice plainly, once shared, and once more from the shared run's checkpoint. `runner.py`
orders these runs, `runs.py` starts them, `comparison.py` judges their `records.py`, and `report.py` writes the result.
`joining.py` keeps another machine in the check from one run to the next. `file_links.py` restores what a
shell command has deleted.

Inside the program, `sandbox.py` protects the user's files, and `program_side.py` installs the rest: `dropout.py`,
`outside_effects.py`, and the recorder of `plain_recorder.py` or `shared_recorder.py`. Both extend `recorder.py`.
"""
