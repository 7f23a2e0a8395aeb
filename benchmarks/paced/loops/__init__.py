"""One training program for each kind of loop. Every side of a scenario runs the same program.

They are written as the libraries' public examples are: each reads every loss, keeps a running metric, logs, shows a
progress bar, and evaluates after its last step. Only `plain` imports paceline.
"""
