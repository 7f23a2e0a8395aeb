"""Run the trials whose seeds are on the command line."""

import sys

from benchmarks.faults import campaign

if __name__ == "__main__":
    sys.exit(bool(campaign(map(int, sys.argv[1:]))))
