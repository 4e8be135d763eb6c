"""Simulates a client's turn on its device. This module computes when the turn starts, how long each
part takes, and whether the update arrives.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal, get_args

import numpy as np

from fluffle.schemas import Plan
from fluffle.schemas.tables.device_tables import parse_rows
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.schemas.wire.field_types import is_site
from fluffle.worker.devices.availability import next_start
from fluffle.worker.devices.named_rows import clients_of_rows
from fluffle.worker.devices.random_numbers import generator

LostAt = Literal["before_training", "after_training", "upload"]


@dataclass(frozen=True, slots=True)
class Hardware:
    """The performance of one device."""

    seconds_per_example: float = 0.0
    latency_s: float = 0.0
    download_bytes_per_s: float = float("inf")
    upload_bytes_per_s: float = float("inf")


@dataclass(frozen=True, slots=True)
class DeviceOutcome:
    """The outcome of one turn on a simulated device. An outcome does not depend on the turn's start
    or on the size of its messages.
    """

    hardware: Hardware
    #: Local epochs that the client trains.
    epochs: int
    #: Seconds added to the hardware's time.
    delay_s: float
    #: The stage at which the turn is lost. None if the turn's update arrives.
    lost_at: LostAt | None
    #: Seconds that the client pauses after the turn.
    pause_s: float
    #: The number of optimizer steps, if it replaces the epochs.
    steps: int | None = None
    batch_size: int = 1
    #: Whether each step takes ``delay_s``, and not the whole training.
    delays_each_step: bool = False
    #: DP-SGD: the share of the examples in a step, which replaces the batch size.
    sampling_rate: float | None = None

    def download_s(self, size: int) -> float:
        """Returns the seconds that the device needs to receive a model of ``size`` bytes."""
        return self.hardware.latency_s + size / self.hardware.download_bytes_per_s

    def train_s(self, examples: int) -> float:
        """Returns the seconds that the device needs to train on this many examples, including
        the delay.
        """
        batches = max(1, math.ceil(examples / self.batch_size))
        steps = self.steps or self.epochs * batches
        epochs, further_steps = divmod(steps, batches)
        seen = examples * epochs + further_steps * self.batch_size
        if self.sampling_rate:
            steps = self.steps or round(self.epochs / self.sampling_rate)
            seen = round(steps * self.sampling_rate * examples)
        delay_s = self.delay_s * steps if self.delays_each_step else self.delay_s
        return delay_s + seen * self.hardware.seconds_per_example

    def upload_s(self, size: int) -> float:
        """Returns the seconds that the device needs to send an update of ``size`` bytes."""
        return self.hardware.latency_s + size / self.hardware.upload_bytes_per_s


class Devices:
    """The simulated devices of all clients. The same plan always gives the same devices."""

    def __init__(self, plan: Plan, names: Sequence[str] = ()) -> None:
        """names: as for ``clients_of_rows``."""
        self._plan = plan
        self._table = (plan.devices or DevicesTable()).with_preset
        rows = parse_rows(self._table.hardware) if self._table.hardware else []
        self._rows = [Hardware(*row) for row in rows]
        owners = clients_of_rows(self._table.hardware or "", names)
        self._own_rows = dict(zip(owners, self._rows, strict=False))
        #: A function (client, seconds since the run began) that returns the next time when the
        #: client can start. inf: the client never starts.
        self.next_start = next_start(self._table, plan.seed, names)
        self._of_client = lru_cache(maxsize=100_000)(self._draw_client)

    def outcome(
        self,
        client: str,
        turn: int,
        lost_before: int = 0,
        steps: int | None = None,
        epochs: int | None = None,
    ) -> DeviceOutcome:
        """Returns the outcome of this turn on the client's device. ``lost_before``: how many times
        this turn has already been lost and repeated. steps, epochs: the turn's own amount of work.
        """
        number = int(client)
        hardware, usual_delay_s = self._of_client(number)
        training = self._plan.training
        return DeviceOutcome(
            hardware,
            epochs or self._epochs(number, turn),
            self._delay_of_turn(number, turn, usual_delay_s),
            self._lost_at(number, turn, lost_before),
            pause_s(self._plan, client, turn),
            steps=None if epochs else steps or training.steps,
            batch_size=training.batch_size,
            delays_each_step=self._table.delay_per == "step",
            sampling_rate=self._plan.dp_sgd.sampling_rate if self._plan.dp_sgd else None,
        )

    def _delay_of_turn(self, client: int, turn: int, usual_s: float) -> float:
        """usual_s: the client's own delay, if each client has one."""
        table = self._table
        if table.client_delays_s:
            mean, deviation = table.client_delays_s[client % len(table.client_delays_s)]
        elif table.delay_of != "client":
            return self._delay_s(client, turn)
        elif table.delay_jitter:
            mean = usual_s
            deviation = table.delay_jitter * usual_s
        else:
            return usual_s
        return _normal(generator("jitter", self._plan.seed, client, turn), mean, deviation)

    def _draw_client(self, client: int) -> tuple[Hardware, float]:
        table = self._table
        delay_s = self._delay_s(client) if table.delay_of == "client" else 0.0
        if client in self._own_rows:
            return self._own_rows[client], delay_s
        if self._rows:
            rng = generator("hardware", self._plan.seed, client)
            return self._rows[int(rng.integers(len(self._rows)))], delay_s
        return Hardware(
            table.seconds_per_example or 0.0,
            table.latency_s or 0.0,
            table.download_bytes_per_s or float("inf"),
            table.upload_bytes_per_s or float("inf"),
        ), delay_s

    def _delay_s(self, *key: int) -> float:
        """Returns a random delay in seconds from the distribution ``devices.delay``.

        uniform: on [0, 2 * mean]. half_normal: |N(0, sigma)|, whose mean is sigma * sqrt(2 / pi).
        log_normal: sigma = ``shape`` (default 1). pareto: exponent ``shape`` > 1 (default 2).
        pareto is the classical distribution, whose smallest value is its scale.
        """
        if not self._table.delay:
            return 0.0
        mean = self._table.delay_s or 0.0
        shape = self._table.delay_shape
        rng = generator("delay", self._plan.seed, *key)
        match self._table.delay:
            case "constant":
                return mean
            case "uniform":
                return float(rng.uniform(0, 2 * mean))
            case "exponential":
                return float(rng.exponential(mean))
            case "normal":
                return _normal(rng, mean, mean * (0.3 if shape is None else shape))
            case "half_normal":
                return abs(float(rng.normal(0, mean * math.sqrt(math.pi / 2))))
            case "log_normal":
                sigma = 1.0 if shape is None else shape
                return float(rng.lognormal(math.log(mean) - sigma**2 / 2, sigma)) if mean else 0.0
            case "pareto":
                exponent = 2.0 if shape is None else shape
                scale = mean * (exponent - 1) / exponent
                return float(scale * (1 + rng.pareto(exponent)))

    def _epochs(self, client: int, turn: int) -> int:
        """Returns the number of epochs that the client trains. In a share of the turns
        (``devices.stragglers``), clients may train fewer epochs than in the plan, as in FedProx.
        """
        epochs = self._plan.training.epochs
        if not self._table.stragglers:
            return epochs
        low, high = self._table.straggler_epochs or (1, epochs)
        rng = generator("epochs", self._plan.seed, client, turn)
        is_straggler = self._is_turn_chosen(self._table.stragglers, "epochs", turn, rng)
        return int(rng.integers(low, high + 1)) if is_straggler else epochs

    def _is_turn_chosen(
        self, share: float, axis: Literal["dropout", "epochs"], turn: int, rng: np.random.Generator
    ) -> bool:
        """Returns whether this turn is chosen. ``share`` says how large a part of all turns is
        chosen.

        The choice is random. If ``exact_of`` is n, exactly this share of each block of n turns is
        chosen. Turn 0 belongs to no block, and is chosen with the probability ``share``.
        """
        by_chance = rng.random() < share
        together = self._table.exact_of
        if together is None or turn < 1:
            return by_chance
        block, place = divmod(turn - 1, together)
        order = generator("exact", self._plan.seed, axis == "epochs", block).permutation(together)
        return bool(order[place] < round(share * together))

    def _lost_at(self, client: int, turn: int, lost_before: int) -> LostAt | None:
        if not self._table.dropout:
            return None
        again = (lost_before,) if lost_before else ()
        rng = generator("dropout", self._plan.seed, client, turn, *again)
        if not self._is_turn_chosen(
            self._table.dropout, "dropout", 0 if lost_before else turn, rng
        ):
            return None
        places = get_args(LostAt)
        where = self._table.dropout_at or "any"
        chosen: LostAt = places[int(rng.integers(len(places)))] if where == "any" else where
        return chosen


def _normal(rng: np.random.Generator, mean: float, deviation: float) -> float:
    """Returns a time from a normal distribution. A negative time is drawn again."""
    while (seconds := float(rng.normal(mean, deviation))) < 0:
        pass
    return seconds


def pause_s(plan: Plan, client: str, turn: int) -> float:
    """Returns how long a simulated client pauses after this turn, in seconds. Sites never do."""
    low, high = plan.pause_s
    if not high or is_site(client):
        return 0.0
    return float(generator("pause", plan.seed, int(client), turn).uniform(low, high))
