"""Copy the serving machine's project to a machine that joins. Nothing here imports PyTorch.

`rules.py` has the limits and path rules that both sides enforce. On the serving machine, `listing.py` chooses the files
with the help of `gitignore.py`, and `offer.py` records and reads them. On the joining machine, `fetch.py` asks the user
through `consent.py`, and downloads them. With `--hosts`, `kept_copy.py` updates an earlier copy instead of making
a new one, and `shared_outputs.py` tells it what else the first machine has deleted. `versions.py` compares the two
machines' libraries.

`variables.py` and `shell_words.py` say which environment variables belong to the project, and `host_environ.py`
fetches them on a host.
"""
