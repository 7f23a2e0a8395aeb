"""What the late sum of `--preset auto` costs in held-out loss, against an exact sum whose rate is tuned.

`tasks` has the models, their data and their optimizers. `training` trains one of them with one method, and
`comparison` turns the runs into the benchmark's rows.
"""
