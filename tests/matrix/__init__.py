"""The conformance matrix: every loop idiom under every setting, compared with one plain process.

Read `script.py`, then any module of `idioms/`. `settings.py` lists the columns, `refusals.py` the cells that may raise,
`true_warnings.py` those that may warn, and `cell.py` decides whether a cell passes. `make matrix` runs them all.
"""
