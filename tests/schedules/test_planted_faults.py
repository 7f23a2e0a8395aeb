"""Plant faults in the real protocols, and check that each makes a seed fail through a general invariant."""

import pytest

from paceline.protocol.coordinator.checkpoints import CheckpointTracker
from paceline.protocol.lifecycle.closing import Closing
from paceline.protocol.worker.captures import CaptureSlot
from tests.schedules.world import world_of

MAX_SEEDS = 5000


def keep_a_capture_past_the_end_of_its_epoch(patch):
    patch.setattr(CheckpointTracker, "on_batches_skipped", lambda *_: None)


def let_shards_save_without_any_worker_state(patch):
    patch.setattr(CheckpointTracker, "may_save_alone", property(lambda _: True, lambda *_: None))


def train_on_during_the_final_checkpoint(patch):
    blocks = CheckpointTracker.blocks_updates.fget
    patch.setattr(CheckpointTracker, "blocks_updates", property(lambda self: self.every_update and blocks(self)))


def assume_that_no_command_interrupts_a_capture(patch):
    offer = CaptureSlot.offer
    patch.setattr(CaptureSlot, "offer", lambda self, _, capture: offer(self, self.due.number, capture))


def wait_only_for_workers_that_have_uploaded(patch):
    begin = Closing.begin
    patch.setattr(Closing, "begin", lambda self, links, _, now_s: begin(self, links, False, now_s))


PLANTED = [  # Each search skips the jobs that cannot show its fault, which only saves time.
    (keep_a_capture_past_the_end_of_its_epoch, "loses examples", lambda run: run.carries and run.window > 1),
    (let_shards_save_without_any_worker_state, "lacks the state", lambda run: not run.job.sends_reports),
    (train_on_during_the_final_checkpoint, "training went on", lambda run: any(run.job.saves)),
    (assume_that_no_command_interrupts_a_capture, "no attribute 'number'", lambda run: any(run.job.saves)),
    (wait_only_for_workers_that_have_uploaded, "before the last events", lambda run: run.is_served),
]


def first_failure(is_relevant):
    for seed in range(MAX_SEEDS):
        if is_relevant((world := world_of(seed)).scenario):
            try:
                world.play()
            except Exception as error:
                return seed, str(error)
    pytest.fail("no seed finds the fault")


@pytest.mark.parametrize(("plant", "symptom", "is_relevant"), PLANTED, ids=[each[0].__name__ for each in PLANTED])
def test_a_seed_finds_the_fault(plant, symptom, is_relevant):
    with pytest.MonkeyPatch.context() as patch:
        plant(patch)
        seed, failure = first_failure(is_relevant)
    print(f"seed {seed}: {failure}")
    assert symptom in failure
    assert world_of(seed).play().codes[-1] == 0, "the seed passes without the fault"
