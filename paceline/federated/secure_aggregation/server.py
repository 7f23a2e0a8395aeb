"""The server's side of one secure sum."""

import itertools

import numpy as np

from paceline.errors import FrameError
from paceline.federated.secure_aggregation.primitives import CIPHERTEXT_BYTES, SECRET_BYTES, KeyPair, add_mask, combine


class MaskedSum:
    """Collects the answers of each phase, and removes the masks from a sum of `size` words.

    The caller ends each phase, and passes one answer at most from each client that answered in the phase before. The
    `add_` methods raise FrameError for a malformed answer, and then change nothing.

    Attributes:
        keys: The public keys to send to all clients. A client's position is its index here.
        survivors: The positions whose vectors are in the sum.
    """

    def __init__(self, size: int, threshold: int) -> None:
        self.threshold = threshold
        self.keys: list[tuple[bytes, bytes]] = []
        self.survivors: list[int] = []
        self._shares: dict[int, list[bytes]] = {}
        self._revealed: dict[int, list[bytes]] = {}
        self._words = np.zeros(size + 1, np.int64)

    def add_keys(self, keys: tuple[bytes, bytes]) -> int:
        """Return the client's position. A bad key is rejected here, because it would make every peer fail."""
        if len(set(keys).difference(*self.keys)) != 2:
            raise FrameError("a public key is already in use")
        for key in keys:
            KeyPair(bytes(SECRET_BYTES)).agree(key)
        self.keys.append(keys)
        return len(self.keys) - 1

    def add_shares(self, position: int, shares: list[bytes]) -> None:
        self._shares[position] = _checked(shares, len(self.keys), CIPHERTEXT_BYTES)

    def shares_for(self, position: int) -> dict[int, bytes]:
        """Return the encrypted shares to forward to a client, by sender."""
        return {sender: shares[position] for sender, shares in self._shares.items()}

    def add_masked(self, position: int, words: np.ndarray) -> None:
        if words.shape != self._words.shape:
            raise FrameError(f"the masked update has shape {list(words.shape)}, not {list(self._words.shape)}")
        self._words += words
        self.survivors.append(position)

    def add_revealed(self, position: int, shares: list[bytes]) -> None:
        self._revealed[position] = _checked(shares, len(self._shares), SECRET_BYTES)

    def unmask(self) -> np.ndarray:
        """Return the survivors' sum modulo 2**64. Raises FrameError if shares are missing or masks do not cancel."""
        if len(self._revealed) < self.threshold:
            raise FrameError(f"{len(self._revealed)} clients remain, but the threshold is {self.threshold}")
        words = self._words.copy()
        secrets = combine(dict(itertools.islice(self._revealed.items(), self.threshold)))
        for position, secret in zip(sorted(self._shares), secrets, strict=True):
            if position in self.survivors:
                add_mask(words, secret, subtract=True)
            else:  # Add the pairwise masks that the dropout would have added.
                key = KeyPair(secret)
                for peer in self.survivors:
                    add_mask(words, key.agree(self.keys[peer][1]), subtract=peer < position)
        if words[-1]:
            raise FrameError("the masks do not cancel, so a client has sent a wrong share or mask")
        return words[:-1]


def _checked(shares: list[bytes], count: int, nbytes: int) -> list[bytes]:
    if len(shares) != count or any(len(share) != nbytes for share in shares):
        raise FrameError(f"expected {count} shares of {nbytes} bytes")
    return shares
