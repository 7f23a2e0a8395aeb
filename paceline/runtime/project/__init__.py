"""Copy the serving machine's project to a machine that joins. Nothing here imports PyTorch.

`rules.py` has the limits and path rules that both sides enforce. On the serving machine, `listing.py` chooses the files
with the help of `gitignore.py`, and `offer.py` records and reads them. On the joining machine, `fetch.py` asks the user
through `consent.py`, and downloads them. With `--hosts`, `kept_copy.py` updates an earlier copy instead of making
a new one. `versions.py` compares the two machines' libraries.
"""
