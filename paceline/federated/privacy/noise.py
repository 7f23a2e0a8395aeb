"""Secret random numbers from AES-256-CTR.

Each call takes a new key from the operating system and discards it, so no seed, fork or checkpoint can repeat a draw.
"""

import secrets

import numpy as np
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes


def uniform(count: int) -> np.ndarray:
    """Return float64 values strictly between 0 and 1."""
    stream = Cipher(algorithms.AES(secrets.token_bytes(32)), modes.CTR(bytes(16))).encryptor()
    words = np.frombuffer(stream.update(bytes(8 * count)), np.uint64)
    return ((words >> 12) + 0.5) * 2.0**-52


def gaussian(count: int, deviation: float) -> torch.Tensor:
    """Return float64 normal values with mean 0."""
    return torch.special.ndtri(torch.from_numpy(uniform(count))).mul_(deviation)
