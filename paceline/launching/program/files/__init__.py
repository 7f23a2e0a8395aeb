"""Let a program's first lines run again: in a restart, in a resume, and in a further copy on the same host.

Those lines must find the code and settings that the run began with, and must destroy nothing that it has written. The
*setup* of a copy lasts from its start until it trains, and so includes the replay of completed epochs. The *owner* is
the first copy in a project's folder. Other copies leave its files alone during their setup.

1. `place.py` tells a copy where its records are, and which paths belong to the program.
2. `journal.py` lists what the copies have read during setup, and what they have written at any time.
3. `inputs.py` keeps the first version of what was read, and `earlier_script.py` runs that of an edited script.
4. `outputs.py` keeps what was written before a copy starts again, and puts it back when the copy trains.
5. `hiding.py` lets a setup miss those files, if it has failed beside them or if they hold suspect weights.
6. `file_calls.py` handles the file calls of each process of a copy, through `utils/file_patches.py`.

These modules load before the script in every Python process of a command, so they import no library.
"""
