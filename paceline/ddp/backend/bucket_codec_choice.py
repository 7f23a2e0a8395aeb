"""Adapt the all-reduce's automatic codec to DDP, whose buckets are large and whose link does not show its traffic."""

import logging
import math
from collections import deque
from collections.abc import Mapping, Sequence
from statistics import median

from paceline.sums.auto_codec import WINDOW_STEPS, AutoCodec
from paceline.sums.codec_choice import CodecChoice
from paceline.sums.group import PeerGroup
from paceline.sums.link_times import StepTimes, has_wait_changed


class BucketedAutoCodec(AutoCodec):
    """An `AutoCodec` whose prediction knows that a bucket cannot leave before its last gradient is ready.

    Attributes:
        bucket_bytes: The uncompressed size of each bucket, in the order in which they are sent.
    """

    bucket_bytes: Sequence[int] = ()

    def exposed_s(self, early_s: float, overlap_s: float) -> float:
        total = sum(self.bucket_bytes)
        if self.steps <= 1 or not total:  # DDP rebuilds its buckets after the first step.
            return super().exposed_s(early_s, overlap_s)
        # The overlap lasts from the first bucket to the last. Gradients are taken to appear at an even rate.
        overlap_s_per_byte = overlap_s / max(total - self.bucket_bytes[0], 1)
        longest_s = 0.0
        later = 0
        for nbytes in reversed(self.bucket_bytes):
            # This bucket and the later ones travel while the later ones are computed.
            longest_s = max(longest_s, early_s * (nbytes + later) / total - overlap_s_per_byte * later)
            later += nbytes
        return longest_s


class BucketCodecChoice(CodecChoice):
    """A `CodecChoice` for a communication hook. It logs its changes, because the terminal belongs to the script.

    Args:
        group: The ranks.
        sent_bytes: By codec, the size of one rank's gradient.
        logger: Where the first rank announces a change.
    """

    def __init__(self, group: PeerGroup, sent_bytes: Mapping[str, float], logger: logging.Logger) -> None:
        super().__init__(group, group.device, sent_bytes)
        self._auto: BucketedAutoCodec = BucketedAutoCodec(sent_bytes, overlaps_exact_sums=True)
        self._logger = logger
        self._waits_s = deque[float](maxlen=WINDOW_STEPS)
        self._least_wait_s = math.inf
        self._bound_s_per_byte = math.inf
        """The lowest upper bound on the link's time that a step has shown since the waits last grew."""

    def set_buckets(self, bucket_bytes: Sequence[int]) -> None:
        """Take the uncompressed sizes of this step's buckets, which are the same on all ranks."""
        self._auto.bucket_bytes = bucket_bytes

    def _s_per_byte(self, rows: Sequence[StepTimes]) -> float:
        # A step's bound is loose once compression hides the link, and a short probe overrates a distant link's time,
        # because TCP starts slowly. Each switch would then cause the next, down to 2 bits. The tight bound of a step
        # with more bits therefore stays valid until longer waits show that the link has become slower.
        self._waits_s.append(min(row.wait_s for row in rows))
        wait_s = median(self._waits_s)
        compute_s = max(row.compute_s for row in rows)
        has_grown = wait_s > self._least_wait_s and has_wait_changed(wait_s, self._least_wait_s, compute_s)
        if self.codec == "none" or has_grown:
            self._least_wait_s = math.inf
            self._bound_s_per_byte = math.inf
        self._least_wait_s = min(self._least_wait_s, wait_s)
        self._bound_s_per_byte = min(self._bound_s_per_byte, *(row.s_per_byte for row in rows))
        return min(self._bound_s_per_byte, super()._s_per_byte(rows))

    def say(self, line: str) -> None:
        if self._group.rank == 0:
            self._logger.info(line)
