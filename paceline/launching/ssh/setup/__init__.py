"""Give a host what the program needs: an environment like this machine's, and the data of `--send`.

The host may have nothing but `sh` and `tar`. Each step is one login that can be repeated, so an outage costs little.

1. `packages.py` lists this machine's packages, and `wheels.py` packs one that the host cannot download.
2. `builder.py` builds the environment. `tools.py` brings uv, Python and rsync along, through `upload.py`.
3. `installer.py` runs on the host, and calls uv.
4. `data.py` sends files with rsync.
5. `cleaning.py` shows and removes what paceline keeps there.
"""
