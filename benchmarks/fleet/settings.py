"""The peers' settings. tune.py has chosen the answers, the momentum, the buffer and the rates."""

from typing import NamedTuple

from scenarios import HAS_SITES, PLACES, Place


class Rounds(NamedTuple):
    momentum: float
    rate: float
    #: Flower can end a round only with a timeout, which begins when the model has been sent.
    flower_timeout_s: int


class Compass(NamedTuple):
    most_steps: int
    least_steps: int
    #: An update counts with alpha / 4, times (1 + its staleness) ** -staleness_power.
    alpha: float
    staleness_power: float
    #: A group waits for a late machine until this multiple of the expected time.
    patience: float


def _timeout_s(slowest: Place) -> int:
    return round(slowest.training_s + slowest.transfer_s + 2)


#: Rounds that wait for all machines, or for the three fastest. The timeouts have a margin of 2 s.
#: The first have the values that are best with three and four answers, because machines vanish.
ROUNDS = {
    "all": Rounds(0.4, 1.5, _timeout_s(PLACES[3])),
    "fastest": Rounds(0.7, 1.5 if HAS_SITES else 1.0, _timeout_s(PLACES[2])),
}
#: NVFlare waits for this many answers, and then for these seconds. If machines vanish, the third
#: answer often does not come.
NVFLARE_ANSWERS = {"steady": (3, 0), "killed": (3, 0), "vanishing": (2, 2)}
#: With a short timeout, a machine that is late once would begin all further rounds late.
NVFLARE_TIMEOUT_S = 20
#: Flower begins a round when this many machines are connected.
LEAST_MACHINES = 3
FEDBUFF_BUFFER = 1
FEDBUFF_RATE = 0.3
#: In tune_fedcompass.py, 20 steps are good with each alpha. One setting with 30 is better there,
#: but its neighbours are not. Stale updates count less, because machines vanish.
FEDCOMPASS = Compass(most_steps=20, least_steps=2, alpha=1.8, staleness_power=0.5, patience=1.5)
#: NVFlare's defaults are 10 s and 600 s.
HEARTBEAT_S = 2
HEARTBEAT_TIMEOUT_S = 10
