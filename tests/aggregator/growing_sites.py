"""Sites whose rows grow and drift, on the real aggregator and ledger. Each fits a linear model."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.broker import Envelope
from fluffle.schemas import ClientUpdate, Evaluation, Event
from fluffle.schemas.messages import site_update_id
from fluffle.schemas.tensors import Array
from tests.aggregator.scripted_sites import SiteFederation

FEATURES = 8
WEIGHTS = "trainable/0"
SLOPES = np.linspace(1, 2, FEATURES)


@dataclass
class Shop:
    """A site's rows, as the sums that its squared error needs."""

    xx: Array = field(default_factory=lambda: np.zeros((FEATURES + 1, FEATURES + 1)))
    rows: int = 0
    edition: int = -1
    #: The last model that the site has answered.
    answered: tuple[int, int, int] | None = None
    #: Changes the fields of the site's updates.
    fault: Callable[[dict[str, Any]], None] = lambda fields: None

    #: The version and the weights that the site's programs use.
    in_use: tuple[int, Array] | None = None

    def judge(self, version: int, weights: Array) -> int:
        """Uses the version unless it is worse by 5 %, and returns the one in use."""
        if self.in_use is None or self.loss(weights) <= 1.05 * self.loss(self.in_use[1]):
            self.in_use = version, weights
        return self.in_use[0]

    def loss(self, weights: Array) -> float:
        both = np.append(weights, -1)
        return float(both @ self.xx @ both / self.rows)

    def delta(self, weights: Array) -> Array:
        return -0.5 * self.xx[:-1] @ np.append(weights, -1) / self.rows


class GrowingSites(SiteFederation):
    """An endless run unless told otherwise. tells: whether the sites name their editions."""

    def __init__(
        self,
        folder: Path,
        sites: int,
        first: Array | None = None,
        noise: float = 0.01,
        tells: bool = True,
        **tables: Any,
    ) -> None:
        self.shops = {f"shop-{number}": Shop() for number in range(sites)}
        self.shares = False
        self.judges = False
        self._rng = np.random.default_rng(0)
        self._noise = noise
        self._tells = False
        weights = np.zeros(FEATURES) if first is None else first
        tables["experiment"] = {"versions": "endless", **tables.get("experiment", {})}
        super().__init__(folder, [*self.shops], {WEIGHTS: weights.astype(np.float32)}, **tables)
        for name in self.shops:
            self.append(name, 200)
        self._tells = tells

    @property
    def weights(self) -> Array:
        return self.coordinator.buffer.model[WEIGHTS]

    @property
    def rests(self) -> bool:
        return self.coordinator.rest.since is not None

    def ledger(self) -> LedgerReader:
        return LedgerReader(self.folder)

    def append(self, name: str, rows: int, slopes: Array = SLOPES, replace: bool = False) -> None:
        shop = self.shops[name]
        x = self._rng.normal(size=(rows, FEATURES))
        table = np.c_[x, x @ slopes + self._rng.normal(0, self._noise, rows)]
        shop.xx = table.T @ table + (0 if replace else shop.xx)
        shop.rows = rows + (0 if replace else shop.rows)
        shop.edition += 1
        if self._tells:
            about = {"run": self.coordinator.run, "worker": name, "client": name}
            self.worker.emit(
                Envelope.of(Event(kind="new_data", data_edition=shop.edition, **about))
            )
            self.settle()

    def excess(self, weights: Array | None = None) -> float:
        """A model's error on all rows, as a multiple of that of a central fit."""
        shops = self.shops.values()
        pooled = Shop(sum(shop.xx for shop in shops), sum(shop.rows for shop in shops))
        central = np.linalg.solve(pooled.xx[:-1, :-1], pooled.xx[:-1, -1])
        return pooled.loss(self.weights if weights is None else weights) / pooled.loss(central)

    def round(self) -> bool:
        """Each site trains the newest model, unless it has already. Returns whether any has."""
        envelope = self.port.latest_model()
        assert envelope is not None
        model = envelope.model()
        assert model is not None
        order = (model.run.epoch, model.version, model.attempt)
        due = {name: shop for name, shop in self.shops.items() if shop.answered != order}
        self.now += 1
        weights = model.tensors[WEIGHTS]
        for name, shop in due.items():
            shop.answered = order
            metrics = {"loss": shop.loss(weights)}
            edition = shop.edition if self._tells else None
            both = {"run": model.run, "metrics": metrics, "data_edition": edition}
            if self.shares:
                result = Evaluation(
                    version=model.version, worker=f"site:{name}", examples=50, **both
                )
                self.worker.submit(Envelope.of(result))
            fields = both | {"examples": shop.rows, "delta": shop.delta(weights)}
            if self.judges:
                fields["version_in_use"] = shop.judge(model.version, weights)
            shop.fault(fields)
            sent = fields.pop("delta") + (weights if self.sends == "weights" else 0)
            update = ClientUpdate(
                update_id=site_update_id("run", name, model.version, model.attempt),
                client=name,
                turn=model.attempt + 1,
                base_version=model.version,
                worker=name,
                sends=self.sends,
                tensors={WEIGHTS: sent.astype(np.float32)},
                **fields,
            )
            self.worker.submit(Envelope.of(update))
        self.settle()
        return bool(due)

    def learn(self, rounds: int = 200) -> None:
        """Train until the run rests or ends, or for so many rounds."""
        for _ in range(rounds):
            if self.service.outcome is not None or (not self.round() and self.rests):
                return

    def restart(self) -> None:
        self.die()
        self.start()
