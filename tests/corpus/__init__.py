"""Ordinary training scripts on the real libraries, each on two machines against one plain process.

`recipes/` has the scripts, `script.py` wraps one for a run, and `outcomes.py` runs and compares it. `results.json`
stores what `python -m tests.corpus --write` found. `page.py` makes the manual's table of it, and the tests check it.
`programs/` has whole programs that do not mention paceline, for `test_programs.py`.
"""
