"""Synthetic(alpha, beta), from Federated Optimization in Heterogeneous Networks (Li et al. 2020).

arXiv 1812.06127, section 5.1. Device k labels its own examples with its own linear model:

    y = argmax(softmax(W_k x + b_k)),  x in R^60, 10 classes
    W_k, b_k ~ N(u_k, 1),  u_k ~ N(0, alpha)           how much the devices' models differ
    x_k ~ N(v_k, Sigma),   Sigma_jj = j^-1.2           the distribution of inputs
    v_k ~ N(B_k, 1),       B_k ~ N(0, beta)            how much the devices' inputs differ

As in the authors' generator, alpha and beta are standard deviations. A device has 50 +
floor(lognormal(4, 2)) examples, nine tenths of them for training. In the IID data set, all devices
have the same W and b, drawn from N(0, 1), and v = 0.

Alpha has no effect on the labels, so only beta makes the devices' data differ. Some devices have
far more examples than others, so report the mean of several seeds.
"""

from collections.abc import Sequence

import numpy as np

from fluffle.schemas import UserError
from fluffle.worker.datasets.recipe import Dataset

DIMENSION = 60
CLASSES = 10
#: The number of devices in the paper.
DEVICES = 30

#: The largest number of examples, which need 2.4 GB. A larger number is probably a mistake.
_MAX_EXAMPLES = 10_000_000

#: This part of the seed makes the data independent of the experiment's other random numbers.
_STREAM = 0x7379


def generate(
    alpha: float,
    beta: float,
    iid: bool,
    devices: int,
    seed: int,
    given: Sequence[int] | None = None,
) -> Dataset:
    """Returns the examples of all devices. ``owner_…`` is the device of each example. The same
    seed gives the same data.

    given: the number of examples for each device. Default: random numbers. Raises: UserError if
    there are too many examples, or ``given`` does not fit the devices.
    """
    rng = np.random.default_rng([seed, _STREAM])
    sizes = 50 + rng.lognormal(4, 2, devices).astype(int)
    if given is not None:
        if len(given) != devices:
            raise UserError(
                f"task.synthetic_sizes has {len(given)} numbers, but there are {devices} devices"
            )
        sizes = np.array(given)
    if sizes.sum() > _MAX_EXAMPLES:
        raise UserError(
            f"the synthetic data of {devices} clients would have {sizes.sum():,} examples, more "
            f"than {_MAX_EXAMPLES:,}. Reduce task.clients."
        )
    u = rng.normal(0, alpha, devices)
    B = rng.normal(0, beta, devices)
    v = rng.normal(B[:, None], 1, (devices, DIMENSION))
    deviation = np.arange(1, DIMENSION + 1) ** (-1.2 / 2)
    one = rng.normal(0, 1, (DIMENSION, CLASSES)), rng.normal(0, 1, CLASSES)
    x_train = []
    y_train = []
    x_test = []
    y_test = []
    for k, size in enumerate(sizes):
        if iid:
            (W, b) = one
            mean = np.zeros(DIMENSION)
        else:
            W = rng.normal(u[k], 1, one[0].shape)
            b = rng.normal(u[k], 1, CLASSES)
            mean = v[k]
        x = rng.normal(mean, deviation, (size, DIMENSION))
        # No softmax is needed: the class with the largest input also has the largest softmax.
        y = np.argmax(x @ W + b, axis=1).astype(np.uint8)
        train = size * 9 // 10
        x_train.append(x[:train].astype(np.float32))
        x_test.append(x[train:].astype(np.float32))
        y_train.append(y[:train])
        y_test.append(y[train:])
    return Dataset(
        np.concatenate(x_train),
        np.concatenate(y_train),
        np.concatenate(x_test),
        np.concatenate(y_test),
        np.repeat(np.arange(devices), [len(y) for y in y_train]),
        np.repeat(np.arange(devices), [len(y) for y in y_test]),
    )
