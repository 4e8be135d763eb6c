"""Clients with their own speeds send noisy steps on a quadratic to a real coordinator."""

import heapq
from collections import Counter
from collections.abc import Sequence
from itertools import count
from typing import Any

import numpy as np

from fluffle.aggregator.coordinator import effects
from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import ClientUpdate, Experiment
from fluffle.schemas.messages import site_update_id
from tests.aggregator.all_orders import RUN

SIZE = 200


class TimedClients:
    """A whole run with ``[dp_sgd]``. A training goes the part ``step`` of the way to its client's
    optimum. ``spread`` is the distance between these optima.
    """

    def __init__(
        self,
        seconds: Sequence[float],
        tables: dict[str, Any],
        noise: float = 0.1,
        spread: float = 0.5,
        step: float = 0.2,
    ) -> None:
        private = {"dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0}, "evaluation": {"every_updates": 0}}
        experiment = self.experiment = Experiment.model_validate(private | tables)
        strategy = make_strategy(experiment)
        coordinator = self.coordinator = Coordinator(
            experiment, strategy, RUN, effects.ResumeState()
        )
        names = experiment.residents or [str(client) for client in range(len(seconds))]
        self.limit = coordinator.plan.dp_sgd.trainings
        self.arrived: Counter[str] = Counter()
        self.now = self._timer = 0.0
        self.finish: effects.Finish | None = None
        self._rng = np.random.default_rng(0)
        self._noise, self._step = noise, step
        self._seconds = dict(zip(names, seconds, strict=True))
        self._optima = {name: 1 + spread * self._rng.normal(size=SIZE) for name in names}
        self._coming: list[tuple[float, int, ClientUpdate]] = []
        self._numbers = count()
        self._idle_sites = dict.fromkeys(experiment.residents, -1)
        self._take(coordinator.start(0.0, {"trainable/0": np.zeros(SIZE, np.float32)}))
        while self.finish is None:
            assert self.now < 10**5, "the run does not end"
            self._next_event()

    @property
    def error(self) -> float:
        """The mean squared distance from the optimum of all clients."""
        return float(np.mean((self._model - np.mean([*self._optima.values()], axis=0)) ** 2))

    def _next_event(self) -> None:
        if not self._coming or self._timer < self._coming[0][0]:
            self.now = self._timer
            self._take(self.coordinator.on_timer(self.now))
            return
        self.now, _, update = heapq.heappop(self._coming)
        name = update.client
        self.arrived[name] += 1
        if self.experiment.residents and self.arrived[name] < self.limit:
            self._idle_sites[name] = update.base_version
        answer = self.coordinator.on_update(update, None, self.now)
        assert self.arrived[name] <= self.limit or effects.Hold(update.update_id) not in answer
        self._take(answer)

    def _take(self, answer: list[Any]) -> None:
        version = self.coordinator.version
        for effect in answer:
            match effect:
                case effects.Publish(model):
                    self._model = model.tensors["trainable/0"]
                case effects.Assign(turns):
                    for turn in turns:
                        self._train(turn.client, turn.assignment_id, turn.turn)
                case effects.CallAt(time):
                    self._timer = time
                case effects.Finish():
                    self.finish = effect
        for site in [site for site, base in self._idle_sites.items() if base < version]:
            del self._idle_sites[site]
            self._train(site, site_update_id("run", site, version, 0), 1)

    def _train(self, name: str, update_id: str, turn: int) -> None:
        assert self.arrived[name] < self.limit, "a turn beyond the limit"
        delta = self._step * (self._optima[name] - self._model)
        delta += self._noise * self._rng.normal(size=SIZE)
        update = ClientUpdate(
            run=RUN,
            update_id=update_id,
            client=name,
            turn=turn,
            base_version=self.coordinator.version,
            worker=name,
            sends="delta",
            examples=10,
            tensors={"trainable/0": delta.astype(np.float32)},
        )
        at = self.now + self._seconds[name] * self._rng.uniform(0.9, 1.1)
        self.coordinator.on_work(name, at, 10)
        heapq.heappush(self._coming, (at, next(self._numbers), update))
