"""Small training programs that a seed composes from features, compared between two machines and one process.

Read `script.py` for the program without features, then `layers.py` and `loops.py` for the features. `programs.py`
chooses them, `machines.py` runs a program, and `verdicts.py` judges the result.
"""
