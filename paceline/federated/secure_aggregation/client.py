"""The client's side of one secure sum."""

from collections.abc import Collection, Mapping, Sequence

import numpy as np

from paceline.errors import FrameError
from paceline.federated.secure_aggregation import primitives
from paceline.federated.secure_aggregation.primitives import SECRET_BYTES, KeyPair, add_mask, new_secret


class MaskingClient:
    """Publish `keys`, then call `share`, `mask` and `reveal`. Peers are known by their positions in the list of keys.

    Each method works once and in this order, and raises FrameError otherwise. After any error, all of them raise. The
    object is never stored, so neither a repeated request nor a restart can reuse a mask or reveal a second secret.

    Attributes:
        keys: The public keys for share encryption and for pairwise masks.
    """

    def __init__(self) -> None:
        self._channel_key = KeyPair(new_secret())
        self._mask_key = KeyPair(new_secret())
        self._seed = new_secret()
        self.keys = self._channel_key.public, self._mask_key.public
        self._next = "share"

    def share(self, keys: Sequence[tuple[bytes, bytes]], threshold: int) -> list[bytes]:
        """Return encrypted shares of the self-mask seed and of the mask key, for each position including its own."""
        self._begin("share")
        if self.keys not in keys or len({key for pair in keys for key in pair}) != 2 * len(keys):
            raise FrameError("the cohort's public keys are not distinct, or lack this client's")
        # Without a majority, one half of the cohort could reveal a client's seed and the other half its mask key.
        if not max(1, len(keys) // 2) < threshold <= len(keys):
            raise FrameError(f"a threshold of {threshold} is not 2 or more and a majority of {len(keys)} clients")
        self._peers = list(keys)
        self._position = keys.index(self.keys)
        self._threshold = threshold
        self._channels = [self._channel_key.agree(public) for public, _ in keys]
        shares = [primitives.split(secret, threshold, len(keys)) for secret in (self._seed, self._mask_key.secret)]
        self._next = "mask"
        rows = zip(self._channels, *shares, strict=True)
        return [primitives.encrypt(channel, self.keys[0], seed + key) for channel, seed, key in rows]

    def mask(self, words: np.ndarray, shares: Mapping[int, bytes]) -> np.ndarray:
        """Return the words and a check word of 0, under the self mask and a pairwise mask for each sender of shares."""
        self._begin("mask")
        self._check_remaining(shares, range(len(self._peers)))
        masked = np.append(words, np.int64(0))
        self._held = {}
        for peer, ciphertext in sorted(shares.items()):
            channel_key, mask_key = self._peers[peer]
            self._held[peer] = primitives.decrypt(self._channels[peer], channel_key, ciphertext)
            seed = self._seed if peer == self._position else self._mask_key.agree(mask_key)
            add_mask(masked, seed, subtract=peer < self._position)
        self._next = "reveal"
        return masked

    def reveal(self, survivors: Collection[int]) -> list[bytes]:
        """Return one share for each peer: of its seed if its vector is in the sum, and of its mask key otherwise."""
        self._begin("reveal")
        self._check_remaining(survivors, self._held)
        return [both[:SECRET_BYTES] if peer in survivors else both[SECRET_BYTES:] for peer, both in self._held.items()]

    def _begin(self, step: str) -> None:
        expected = self._next
        self._next = ""
        if step != expected:
            raise FrameError(f"the request to {step} is repeated or out of order")

    def _check_remaining(self, peers: Collection[int], before: Collection[int]) -> None:
        if not {self._position} <= set(peers) <= set(before):
            raise FrameError("the list of remaining clients has an unknown entry, or lacks this client")
        if len(set(peers)) < self._threshold:
            raise FrameError(f"{len(set(peers))} clients remain, but the threshold is {self._threshold}")
