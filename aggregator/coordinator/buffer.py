"""The open buffer: the strategy's state, and a list of the buffer's updates that the ledger has not
recorded yet.

In deterministic cohorts, updates are aggregated in the order of their clients. These updates wait
until the buffer closes, because only then are all its clients known.

If a strategy only adds up the updates, it gets several updates in one call, in the order of
arrival. Each call with updates on a GPU copies a sum to the host, so these usually wait for the
version.
"""

import math
from collections.abc import Mapping, Sequence

from fluffle.aggregator.coordinator.client_selector import client_order
from fluffle.aggregator.coordinator.effects import ResumeState, UpdateRecord
from fluffle.aggregator.strategies.base import (
    State,
    Strategy,
    Summing,
    model_of,
    update_spec,
    with_evaluations,
)
from fluffle.aggregator.strategies.extras import step_at
from fluffle.aggregator.strategies.methods.balanced.strategy import has_delta_cache, without_sites
from fluffle.aggregator.strategies.wrappers.secure_aggregation import Masked
from fluffle.aggregator.triggers.base import Held
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.base.sizes import MIB
from fluffle.schemas import ClientUpdate, Tensors
from fluffle.schemas.rows import row_of
from fluffle.schemas.secure_masks import Member, Words
from fluffle.schemas.tensors import DTYPES, Spec

#: How many bytes of updates on a GPU are summed in one call.
_TOGETHER_ON_GPU_BYTES = 1024 * MIB


class Buffer:
    """The updates since the last version. The buffer owns the strategy's state. Callers must not
    keep a reference to this state, because the buffer changes it.
    """

    SAVED = saved_fields(
        "model", "closed", "_state", "_waiting", "_recorded", "_fresh", "_unsummed", "_examples",
        "_clients",
    )  # fmt: skip

    def __init__(
        self, strategy: Strategy, checkpoint: ResumeState, in_client_order: bool, quorum: int
    ) -> None:
        self._strategy = strategy
        self._masked = strategy if isinstance(strategy, Masked) else None
        self._summing = strategy if isinstance(strategy, Summing) else None
        self._state = checkpoint.state
        self._in_client_order = in_client_order
        self._waiting = {update.update_id: update for update in checkpoint.waiting}
        self._recorded = list(checkpoint.buffered)
        self._fresh: list[UpdateRecord] = []
        self._quorum = quorum
        self._examples = sum(record.examples for record in self._recorded)
        self._clients = {record.client for record in self._recorded}
        #: Updates that the strategy has not summed yet, each with its staleness.
        self._unsummed: list[tuple[ClientUpdate, int]] = []
        self._update_bytes = 0
        #: How many bytes of updates on the host are summed in one call.
        self.together_bytes = 16 * MIB
        #: The updates of the last version.
        self.closed: list[UpdateRecord] = []
        #: The global model. Empty before version 0.
        self.model: Tensors = {}
        #: The tensors that an update must contain. Empty before version 0.
        self.expected: Spec = {}
        if self._state is not None:
            self._expect(model_of(self._state))

    @property
    def state(self) -> State:
        """The strategy's state. Raises: RuntimeError before version 0."""
        if self._state is None:
            raise RuntimeError("this run does not have its first weights yet")
        self.sum_up()
        return self._state

    def sum_up(self) -> None:
        """Let the strategy add up the updates that it has not summed yet. If necessary, the buffer
        calls this method itself.
        """
        if self._summing is not None and self._state is not None and self._unsummed:
            self._state = self._summing.accept_all(self._state, self._unsummed)
            self._unsummed = []

    def work_ahead(self) -> None:
        """Do now what would otherwise delay the next version. Call this instead of waiting."""
        if self._unsummed and not row_of(self._unsummed[-1][0].tensors):
            self.sum_up()

    @property
    def takes_rows(self) -> bool:
        """Whether the strategy can use an update that stays on a GPU (``schemas.rows``)."""
        return self._summing is not None

    @property
    def remembers(self) -> bool:
        """Whether a late client's last update stands in for it."""
        return has_delta_cache(self._state or {})

    @property
    def size(self) -> int:
        """The number of updates in the buffer."""
        return len(self._recorded) + len(self._fresh)

    @property
    def held(self) -> Held:
        """The facts that a trigger needs to decide whether the buffer closes."""
        return Held(self._quorum, self.size, self._examples, self._clients)

    @property
    def unrecorded(self) -> int:
        """The number of the buffer's updates that the ledger has not recorded yet."""
        return len(self._fresh)

    def has_client_twice_unrecorded(self) -> bool:
        """Returns whether the ledger lacks several updates of one client."""
        return len({record.client for record in self._fresh}) < len(self._fresh)

    @property
    def waiting(self) -> list[ClientUpdate]:
        """The updates that will be aggregated only when the buffer closes, in the order of
        clients. Only deterministic cohorts have such updates.
        """
        return list(self._waiting.values())

    @property
    def records(self) -> list[UpdateRecord]:
        """The buffer's updates, in the order of arrival."""
        return [*self._recorded, *self._fresh]

    @property
    def clients(self) -> list[str]:
        """The client of each update in the buffer."""
        return [record.client for record in self.records]

    def start(self, weights: Tensors) -> None:
        """Make the strategy's first state from the weights of version 0."""
        self._state = self._strategy.init(weights)
        self._expect(model_of(self._state))

    def _expect(self, model: Tensors) -> None:
        self.model, self.expected = model, update_spec(self._strategy, model)
        sizes = (DTYPES[dtype].itemsize * math.prod(s) for dtype, s in self.expected.values())
        self._update_bytes = sum(sizes)

    def add(self, update: ClientUpdate, record: UpdateRecord) -> None:
        """Add an update to the buffer."""
        self._fresh.append(record)
        self._examples += record.examples
        self._clients.add(record.client)
        if self._in_client_order:
            self._waiting[update.update_id] = update
        else:
            self._accept(update, record.staleness)

    def _accept(self, update: ClientUpdate, staleness: int) -> None:
        if self._summing is None:
            self._state = self._strategy.accept(self.state, update, staleness)
            return
        self._unsummed.append((update, staleness))
        most = _TOGETHER_ON_GPU_BYTES if row_of(update.tensors) else self.together_bytes
        if (len(self._unsummed) + 1) * self._update_bytes > most:
            self.sum_up()

    @property
    def awaits_masks(self) -> bool:
        """Whether the buffer is closed and still waits for the helper's sum of the masks."""
        masked = self._masked
        return masked is not None and self._state is not None and masked.is_closed(self._state)

    def close(self) -> None:
        """Accept no further updates. After this call, the aggregator may ask the helper for the
        masks of the updates in the buffer.
        """
        assert self._masked is not None
        self._state = self._masked.close(self.state)

    def members(self) -> list[Member]:
        """Returns what the helper must know about the buffer's updates to compute the sum of their
        masks.
        """
        assert self._masked is not None
        pairs = zip(self.records, self._masked.members(self.state), strict=True)
        return [Member(one.update_id, one.client, weight, seal) for one, (weight, seal) in pairs]

    def words(self) -> int:
        """Returns how many values the helper's sum of masks must have."""
        assert self._masked is not None
        return self._masked.words(self.state)

    def unmask(self, masks: Words) -> None:
        """Subtract the sum of the masks from the sum of the updates."""
        assert self._masked is not None
        self._state = self._masked.unmask(self.state, masks)

    def take_unrecorded(self) -> list[UpdateRecord]:
        """Returns the updates that the ledger has not recorded yet. The caller must record them,
        because the buffer does not return them again.
        """
        fresh = self._fresh
        self._fresh = []
        self._recorded += fresh
        return fresh

    def step(
        self, evaluations: Sequence[tuple[int, Mapping[str, float]]] = (), now: float = 0.0
    ) -> list[UpdateRecord]:
        """Make the next version, and empty the buffer. Returns the updates that the ledger has
        not recorded yet.

        evaluations: the evaluations that the strategy has not received yet. now: the run's time.
        """
        self.closed = self.records
        staleness = {record.update_id: record.staleness for record in self.closed}
        for update in sorted(self._waiting.values(), key=lambda u: client_order(u.client)):
            self._accept(update, staleness[update.update_id])
        self._state = with_evaluations(self._strategy, self.state, evaluations)
        self._state = step_at(self._strategy, self.state, now)
        self.model = model_of(self._state)
        return self._clear()

    def forget(self, site: str) -> None:
        """Let the strategy forget what it remembers of this site, from the next version on."""
        self._state = without_sites(self.state, [site])

    def discard(self) -> None:
        """Take back all updates. Only a built-in strategy is known to allow this."""
        self._state = {k: a for k, a in self.state.items() if not k.startswith("buffer/")}
        self._clear()

    def abandon(self) -> list[UpdateRecord]:
        """Empty the buffer at the end of the run, without a new version. Returns the updates
        that the ledger has not recorded yet.
        """
        return self._clear()

    def _clear(self) -> list[UpdateRecord]:
        fresh = self._fresh
        self._fresh = []
        self._recorded = []
        self._waiting = {}
        self._unsummed = []
        self._examples = 0
        self._clients = set()
        return fresh
