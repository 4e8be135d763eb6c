"""The methods that are compared, eight settings for each, and the grid of devices and data."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

Settings = dict[str, Any]

CLIENTS = 100
#: A run ends without success after this many counted updates, or this many virtual minutes.
MAX_UPDATES, MAX_MINUTES = 1500, 20.0
#: The size of the buffer, in updates, for all methods that have a buffer.
K = 10

COMMON: dict[str, Any] = {
    "experiment": {"target_accuracy": 0.8, "max_minutes": MAX_MINUTES},
    "task": {"name": "digits-lr", "clients": CLIENTS, "validation": 0.0},
    "training": {"epochs": 1, "batch_size": 5, "optimizer": "sgd"},
    "aggregation": {"deadline_s": 100_000.0},
    "evaluation": {"test": "always", "every_updates": K},
}

#: The kinds of delays. The mean delay is always one second, and no turn is lost.
SPEEDS: dict[str, Settings] = {
    # The delay is drawn for each turn, as in the paper about FedBuff.
    "by turn": {"devices.delay": "half_normal", "devices.delay_of": "turn"},
    # The delay is drawn once for each client, so slow clients stay slow.
    "by client": {"devices.delay": "exponential", "devices.delay_of": "client"},
    # A few clients are very slow in all turns. With sigma 1.5, the slowest of 100 clients takes 11
    # times the mean.
    "heavy tail": {
        **{"devices.delay": "log_normal", "devices.delay_shape": 1.5},
        **{"devices.delay_of": "client"},
    },
}
DATA: dict[str, Settings] = {
    "iid": {"partition.kind": "iid"},
    # alpha is the sum of the concentrations of ten classes, 0.1 for each class.
    "Dirichlet 0.1": {"partition.kind": "dirichlet", "partition.alpha": 1.0},
}
IN_FLIGHT = (10, 50)


class Cell(NamedTuple):
    """One place of the grid: a kind of data, and the devices of the clients."""

    speed: str
    data: str
    in_flight: int

    @property
    def settings(self) -> Settings:
        """Returns the settings that all methods have in common."""
        return {"devices.delay_s": 1.0, **SPEEDS[self.speed], **DATA[self.data]}


GRID = [Cell(*place) for place in itertools.product(SPEEDS, DATA, IN_FLIGHT)]
#: For each kind of data, the place of the grid for which the settings are chosen.
SEARCHED = [Cell("by client", data, 50) for data in DATA]


def cohort(in_flight: int, over: float) -> Settings:
    """Returns the settings for synchronous rounds with server momentum. ``over``: the number of
    clients that start, divided by the number that are needed.
    """
    wanted = round(in_flight / over)
    return {
        **{"aggregation.strategy": "fedavgm", "participation.mode": "cohort"},
        **{"participation.sampling_rate": wanted / CLIENTS},
        **{"participation.over_selection": min(over, in_flight / wanted)},
        **{"experiment.versions": MAX_UPDATES // wanted},
    }


def buffered(strategy: str) -> Callable[[int], Settings]:
    """Returns the settings for a version after every K updates."""
    return lambda in_flight: {
        **{"aggregation.strategy": strategy, "aggregation.quorum": K},
        **{"participation.concurrency": in_flight, "experiment.versions": MAX_UPDATES // K},
    }


def one_by_one(strategy: str, more: Callable[[int], Settings]) -> Callable[[int], Settings]:
    """Returns the settings for a version after every update."""
    return lambda in_flight: {
        **{"aggregation.strategy": strategy, "experiment.versions": MAX_UPDATES},
        **{"participation.concurrency": in_flight, **more(in_flight)},
    }


def untuned(in_flight: int) -> Settings:
    """Returns the settings of a run that names no strategy and no quorum."""
    return {"participation.concurrency": in_flight, "experiment.versions": MAX_UPDATES // in_flight}


#: Fluffle's default has no search of its own. Its clients have the learning rate of FedAvg.
DEFAULT = "default, untuned"

#: For each method, a function of the number of clients that train at the same time. The function
#: returns the settings that ``--search`` does not choose.
METHODS: dict[str, Callable[[int], Settings]] = {
    "FedAvg": lambda in_flight: cohort(in_flight, 1.0),
    "over-selection 1.3": lambda in_flight: cohort(in_flight, 1.3),
    "FedBuff": buffered("fedbuff"),
    "FedAsync": one_by_one("fedasync", lambda in_flight: {}),
    "CA2FL": buffered("ca2fl"),
    # The threshold is large enough that clients of normal speed are never too late.
    "Ringmaster": one_by_one(
        "ringmaster", lambda in_flight: {"aggregation.delay_threshold": 2 * in_flight}
    ),
    "ACE": one_by_one("ace", lambda in_flight: {}),
    "Rennala": buffered("rennala"),
    "FADAS": buffered("fadas"),
    DEFAULT: untuned,
}

RATES = (0.5, 1.5, 5.0, 15.0)
_SERVER = "aggregation.server_learning_rate"
_MOMENTUM = "aggregation.server_beta_1"
OWN: dict[str, tuple[str, tuple[float, ...]]] = {
    "FedAvg": (_MOMENTUM, (0.5, 0.8)),
    "over-selection 1.3": (_MOMENTUM, (0.5, 0.8)),
    "FedBuff": (_SERVER, (0.5, 1.0)),
    "FedAsync": ("aggregation.mixing", (0.1, 0.3)),
    "CA2FL": (_SERVER, (0.5, 1.0)),
    "Ringmaster": (_SERVER, (0.1, 0.3)),
    "ACE": (_SERVER, (0.1, 0.3)),
    "Rennala": (_SERVER, (0.5, 1.0)),
    "FADAS": (_SERVER, (0.03, 0.1)),
}


def tried(method: str) -> Iterator[Settings]:
    """Returns the eight settings that were tried for a method."""
    key, values = OWN[method]
    for rate, value in itertools.product(RATES, values):
        yield {"training.learning_rate": rate, key: value}
