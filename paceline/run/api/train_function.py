"""The program behind `paceline run -- script.py:train`."""

import sys

from paceline.launching.script.loading import load, parse
from paceline.run.api.join import join

if __name__ == "__main__":
    script = parse(sys.argv[1])
    sys.path[:], sys.argv[:2] = script.search_path(sys.path), [script.file]
    with join() as worker:
        load(script)(worker)
