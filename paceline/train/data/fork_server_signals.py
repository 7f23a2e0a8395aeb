"""Keep the fork server of `multiprocessing` alive at SIGTERM. `loader_signals.py` makes that server import this module.

DataLoader's processes would exit with the server. It still ends once its owner and its processes have.
"""

import signal
import sys

from paceline.train.data.loader_signals import defers_sigterm
from paceline.utils import signals

if any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
    signals.ignore(signal.SIGHUP)
    signals.ignore(signal.SIGTERM)
    # A new helper inherits the mask, so a SIGTERM that arrives while it starts is kept until it can pass that on.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    defers_sigterm.set()
