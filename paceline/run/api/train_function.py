"""The program behind `paceline run -- script.py:train`."""

import sys

from paceline.launching.script.loading import load, parse
from paceline.run.api.join import join

if __name__ == "__main__":
    script = parse(sys.argv[1])
    sys.path[:] = script.search_path(sys.path)
    sys.argv[:2] = [script.file]
    with join() as worker:
        load(script)(worker)
