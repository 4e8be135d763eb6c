"""Gaussian noise from a cryptographic generator.

SHAKE-256 (FIPS 202) turns a secret and the purpose of the noise into uniform bits. The method of
Box and Muller (1958) turns these bits into normal numbers. Without the secret, nobody can predict
any of these numbers, even if all other numbers are known. Random generators for simulations do not
guarantee this secrecy.
"""

import hashlib
import os
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
#: A function that returns standard normal numbers for four arguments: the version, the tensor, the
#: block, and how many numbers to return.
NoiseSource = Callable[[int, str, int, int], Floats]

#: The length of a secret in bytes.
KEY_BYTES = 32


def system_noise() -> NoiseSource:
    """Returns noise that nobody can compute again. Each block uses a new secret from the operating
    system, and no secret is stored.
    """
    return lambda step, tensor, block, count: normals(os.urandom(KEY_BYTES), "", count)


def seeded_noise(key: bytes) -> NoiseSource:
    """Returns noise that the owner of the key can compute again, and therefore remove from a
    model.
    """
    return lambda step, tensor, block, count: normals(key, f"{step}:{tensor}:{block}", count)


def normals(key: bytes, what: str, count: int) -> Floats:
    """Returns independent random numbers with the standard normal distribution. count: how many.
    The same key and purpose always give the same numbers.
    """
    half = (count + 1) // 2
    uniform = uniforms(key, what, 2 * half)
    radius = np.sqrt(-2.0 * np.log(uniform[:half]))
    angle = 2.0 * np.pi * uniform[half:]
    return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:count]


def uniforms(key: bytes, what: str, count: int) -> Floats:
    """Returns ``count`` independent uniform numbers between 0 and 1. The same key and purpose
    always give the same numbers.
    """
    bits = np.frombuffer(hashlib.shake_256(key + what.encode()).digest(8 * count), "<u8")
    # The upper 53 bits plus half a unit, so that the result is never 0.
    return np.asarray(((bits >> np.uint64(11)).astype(np.float64) + 0.5) * 2.0**-53)
