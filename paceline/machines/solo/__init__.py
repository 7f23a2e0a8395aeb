"""Let one machine use the shared model without the others, as code under a library's main-process guard does.

`split/meetings.py` finds out whether the others make the same call. If they do not, it is a *solo call*.
`lending.py` then fetches the weights that this machine lacks, and `forward.py` computes with them. `takeover.py` builds
on both, to finish a program whose other copies have failed after training.
"""
