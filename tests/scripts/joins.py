"""Join a run and train like `trains.fit`. With the argument `fails`, raise first; with `lingers`, leave slowly."""

import sys
import time

import torch

import paceline
from paceline.run.session import worker_session
from tests.scripts import trains

if __name__ == "__main__":
    worker = paceline.join()
    if "fails" in sys.argv:
        raise ValueError("a bug")
    if "lingers" in sys.argv:  # The worker calls this for its last event.
        worker_session.peak_bytes = lambda: time.sleep(0.5) or 1
    trains.fit(worker)
    worker.log(threads=torch.get_num_threads())
