"""Run a library's training loop on any worker. Integrations import these names, and nothing else from `train/`.

Trainer, accelerate and Lightning evaluate, log, save and stop by their own step count, so all workers make the same
steps. Read `peers.py`, `steps.py` and `training_loader.py` first. `resumable_loader.py`, `checkpoints.py`,
`evaluation_loader.py` and `process_group.py` build on those three.
"""

from paceline.model import waiting_blocks
from paceline.train import rng_state
from paceline.train.checks.schedule_length import ScheduleLengthCheck, numbers_in
from paceline.train.device import on_assignment, select_device
from paceline.train.lockstep.checkpoints import LoopCheckpoints
from paceline.train.lockstep.evaluation_loader import EvaluationLoader
from paceline.train.lockstep.peers import TIMEOUT_S, of_source
from paceline.train.lockstep.process_group import reduce
from paceline.train.lockstep.resumable_loader import ShardedLoader
from paceline.train.lockstep.steps import BatchInfo, Lockstep
from paceline.train.lockstep.training_loader import LoaderWrapper
from paceline.train.resume.epoch_history import copy_score, is_score
from paceline.train.resume.script_loops import RetryDetector
from paceline.train.resume.variable_capture import register_missed_schedulers

__all__ = [
    "TIMEOUT_S",
    "BatchInfo",
    "EvaluationLoader",
    "LoaderWrapper",
    "Lockstep",
    "LoopCheckpoints",
    "RetryDetector",
    "ScheduleLengthCheck",
    "ShardedLoader",
    "copy_score",
    "is_score",
    "numbers_in",
    "of_source",
    "on_assignment",
    "reduce",
    "register_missed_schedulers",
    "rng_state",
    "select_device",
    "waiting_blocks",
]
