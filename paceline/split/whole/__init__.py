"""Make a split model's parameters and gradients behave like whole tensors in the script.

The model and the optimizers compute on shards. The script gets stand-ins, which gather and scatter as needed.
Read `values.py`, `tensor.py`, `parameter.py` and then `model.py`. `state_entry.py` serves state dicts, and
`listing.py` serves `model.parameters()`.
"""
