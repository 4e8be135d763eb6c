"""Makes seeded random numbers. Each number depends on the purpose for which it is drawn, but not on
earlier random numbers.
"""

import numpy as np

#: The purposes of random numbers. The generator's seed contains the purpose's place in this list.
#: So the random numbers of different purposes are independent.
_PURPOSES = (
    "delay",
    "dropout",
    "epochs",
    "phase",
    "slot",
    "on_off",
    "hardware",
    "byzantine",
    "pause",
    "exact",
    "jitter",
)


def generator(purpose: str, *key: int) -> np.random.Generator:
    """Returns the random generator for this purpose and these values, such as the seed, the
    client and the turn.
    """
    words = [0xD0_00 + _PURPOSES.index(purpose), *key]
    if max(words) < 2**32:  # same as ``default_rng``, but a third faster
        return np.random.Generator(np.random.PCG64(np.array(words, np.uint32)))
    return np.random.default_rng(words)
