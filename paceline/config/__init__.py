"""Parse and validate the values of job settings. `paceline.job` declares the settings themselves.

`migration.py` reads the settings that earlier releases have stored.
"""
