"""What a compressed gradient sum costs in held-out loss, when pretrained models are fine-tuned on two machines.

`tasks` has the models, their data and their hyperparameters. `training` fine-tunes one of them with one codec, and
`comparison` turns the runs into the benchmark's rows.
"""
