"""Key agreement, masks and share encryption from `cryptography`, and Shamir secret sharing from `shamirs`."""

import math
import secrets
from collections.abc import Mapping, Sequence

import numpy as np
import shamirs
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from paceline.errors import FrameError

PRIME = 2**256 - 189
SECRET_BYTES = 32
CIPHERTEXT_BYTES = 2 * SECRET_BYTES + 16
"""The size of two shares and an authentication tag."""

_CHUNK_WORDS = 8192
_ZEROS = memoryview(bytes(8 * _CHUNK_WORDS))


def new_secret() -> bytes:
    """Draw a field element from the operating system's generator. It serves as a mask seed or a private key."""
    return secrets.randbelow(PRIME).to_bytes(SECRET_BYTES)


class KeyPair:
    """An X25519 key pair."""

    def __init__(self, secret: bytes) -> None:
        self._private = X25519PrivateKey.from_private_bytes(secret)
        self.secret = secret
        self.public = self._private.public_key().public_bytes_raw()

    def agree(self, public: bytes) -> bytes:
        """Return the key shared with the owner of `public`. Raises FrameError for a malformed or low-order key."""
        try:
            shared = self._private.exchange(X25519PublicKey.from_public_bytes(public))
        except ValueError:
            raise FrameError("a public key is invalid") from None
        info = b"".join([b"paceline secure aggregation", *sorted([self.public, public])])
        return HKDF(SHA256(), SECRET_BYTES, None, info).derive(shared)


def add_mask(words: np.ndarray, seed: bytes, subtract: bool = False) -> None:
    """Add the seed's AES-256-CTR key stream to int64 words, in place and modulo 2**64."""
    stream = Cipher(algorithms.AES256(seed), modes.CTR(bytes(16))).encryptor()
    for start in range(0, len(words), _CHUNK_WORDS):
        chunk = words[start : start + _CHUNK_WORDS]
        mask = np.frombuffer(stream.update(_ZEROS[: chunk.nbytes]), "<i8")
        (np.subtract if subtract else np.add)(chunk, mask, out=chunk)


def encrypt(key: bytes, sender: bytes, shares: bytes) -> bytes:
    """Encrypt shares for one peer. `sender` is the sender's public key, so a reflected message fails to decrypt."""
    return AESGCM(key).encrypt(sender[:12], shares, sender)  # A key encrypts one message in each direction.


def decrypt(key: bytes, sender: bytes, ciphertext: bytes) -> bytes:
    """Reverse `encrypt`. Raises FrameError."""
    try:
        return AESGCM(key).decrypt(sender[:12], ciphertext, sender)
    except InvalidTag:
        raise FrameError("a peer's shares failed authentication") from None


def split(secret: bytes, threshold: int, count: int) -> list[bytes]:
    """Return one share for each position from 0 to `count - 1`. Any `threshold` of them determine the secret."""
    shares = shamirs.shares(int.from_bytes(secret), count, PRIME, threshold)
    return [share.value.to_bytes(SECRET_BYTES) for share in shares]


def combine(held: Mapping[int, Sequence[bytes]]) -> list[bytes]:
    """Recover several secrets from the shares that each position holds of them.

    The Lagrange weights depend only on the public positions. `shamirs.interpolate` would recompute them for every
    secret, which takes cubic time in the size of the cohort.
    """
    xs = [position + 1 for position in held]
    weights = [math.prod(xs) // x * pow(math.prod(other - x for other in xs if other != x), -1, PRIME) for x in xs]
    columns = zip(*held.values(), strict=True)
    sums = (sum(weight * int.from_bytes(y) for weight, y in zip(weights, ys, strict=True)) for ys in columns)
    return [(value % PRIME).to_bytes(SECRET_BYTES) for value in sums]
