"""A run's checkpoints on disk, and on their way between machines. Read in this order:

- `checkpoint_folder`: the layout of `RUN/cuts/`, and how a checkpoint is saved, committed, found and pruned.
- `integrity`: the checks of a manifest and its files.
- `owner`: the one thread of server 0 that changes the folder. `protocol/completion/` tells it what to do.
- `transfer`: the resumable copy, which every upload, download and mirror uses.
- `uploads`: which files a worker may send, and where the owner puts them.
"""
