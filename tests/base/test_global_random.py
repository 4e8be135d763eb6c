"""A draw from a global generator is noticed."""

import numpy as np
import pytest

from fluffle.base.global_random import libraries_used_since, rng_positions


@pytest.mark.parametrize("kind", [np.random.MT19937, np.random.PCG64, np.random.Philox])
def test_each_draw_of_numpy_is_noticed_with_any_bit_generator(kind):
    usual = np.random.get_bit_generator()
    np.random.set_bit_generator(kind(0))
    try:
        for words in (1, 1, 624, 621, 1, 1):  # MT19937 makes its words in blocks of 624
            before = rng_positions()
            assert "NumPy" not in libraries_used_since(before)
            np.random.bytes(4 * words)
            assert "NumPy" in libraries_used_since(before)
    finally:
        np.random.set_bit_generator(usual)
