"""Downloads a slot's models, and fetches the next one before its training ends.

The slot takes no turn in advance, so it cannot know whether one will come. It fetches ahead only
while the leader says that turns wait for slots. The download begins as late as it can, so the model
is hardly older than if the trainer had waited for it.

A slot waits for the first model of each round, and for a client's state. It fetches no model ahead
if the experiment simulates devices or pauses, or sets ``once_per_version`` or a low
``max_staleness``. Transfers beside a training need no second model on the GPU, but up to two more
copies in the main memory.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from fluffle.broker import Closed, WorkerPort
from fluffle.schemas import Assignment, GlobalModel
from fluffle.schemas.messages import ModelNotice
from fluffle.worker.services.model_receiver import download
from fluffle.worker.services.threads import Threads

#: A download that takes less, in seconds, has found its model here, or is not worth a thread.
_WORTH_S = 0.05
#: A download begins this multiple of its usual time before the training should end.
_LEAD = 1.2
#: A download that is quicker than the last one lowers the usual time at most to this share,
#: because another slot may have done most of it.
_DECAY = 0.7
#: The time in seconds that a slot may need between two trainings, besides a download.
_HANDOVER_S = 2.0
#: The number of clients whose training times are remembered.
_CLIENTS = 100


@dataclass
class _Prefetch:
    training_ended: threading.Event
    #: Set when the first download has ended, or none will begin.
    settled: threading.Event
    has_model: bool = False
    #: When the training has ended.
    ended_at: float = 0.0


class Downloads:
    """The downloads of one slot."""

    def __init__(
        self, port: WorkerPort, worker: str, stop: threading.Event, threads: Threads
    ) -> None:
        self._port = port
        self._worker = worker
        self._stop = stop
        self._threads = threads
        self._usual_s = 0.0
        self._unreported_s = 0.0
        #: How long the last training of each client took, the newest last.
        self._training_s: dict[str, float] = {}
        self._prefetch: _Prefetch | None = None

    def fetch(self, notice: ModelNotice) -> GlobalModel | None:
        """As ``download``."""
        began = self._threads.now()
        whole = download(notice, self._port, self._worker, self._stop)
        if (took_s := self._threads.now() - began) >= _WORTH_S:
            self._usual_s = max(took_s, _DECAY * self._usual_s)
            self._unreported_s += took_s
        return whole.model if whole else None

    def take_seconds(self) -> float:
        """Returns the time of the downloads since the last call."""
        seconds, self._unreported_s = self._unreported_s, 0.0
        return seconds

    @contextmanager
    def beside_training(self, client: str, fetches_ahead: bool) -> Iterator[None]:
        """Use this context around each training."""
        times = self._training_s
        prefetch = self._prefetch = None
        if fetches_ahead and self._usual_s and times:
            expected_s = times.get(client, next(reversed(times.values())))
            prefetch = self._prefetch = _Prefetch(self._threads.event(), self._threads.event())
            self._threads.start("prefetch", partial(self._fetch_ahead, prefetch, expected_s))
        began = self._threads.now()
        try:
            yield
        finally:
            if prefetch is not None:
                prefetch.ended_at = self._threads.now()
                prefetch.training_ended.set()
        times.pop(client, None)
        times[client] = self._threads.now() - began
        if len(times) > _CLIENTS:
            del times[next(iter(times))]

    def prefetched(self, turn: Assignment) -> GlobalModel | None:
        """Returns the model that was fetched beside the last training, if it suits this turn. If
        its download has not ended, waits for it.
        """
        prefetch, self._prefetch = self._prefetch, None
        # A turn's own arrays may belong to the version of its issue.
        if prefetch is None or turn.exact_version or turn.tensors:
            return None
        is_fresh = self._threads.now() - prefetch.ended_at <= self._usual_s + _HANDOVER_S
        prefetch.settled.wait()
        if not (is_fresh and prefetch.has_model):
            return None
        envelope = self._port.wait_model(None, 0.0)
        model = envelope.model() if envelope else None
        return model if model and model.run == turn.run else None

    def _fetch_ahead(self, prefetch: _Prefetch, expected_s: float) -> None:
        began = self._threads.now()
        pause_s = expected_s - _LEAD * self._usual_s
        try:
            with suppress(Closed):  # the slot notices it, too
                while not prefetch.training_ended.wait(max(0.0, pause_s)) and self._fetch_newest():
                    prefetch.has_model = True
                    prefetch.settled.set()
                    # Fetch again only in a training that takes much longer than expected, because
                    # the next turn would have to wait behind the parts of this download.
                    age_s = self._threads.now() - began
                    pause_s = max(0.0, expected_s - age_s) + max(self._usual_s, age_s / 2)
        finally:
            prefetch.settled.set()

    def _fetch_newest(self) -> bool:
        envelope = self._port.newest_model()
        notice = envelope.model() if envelope else None
        return isinstance(notice, ModelNotice) and not notice.final and bool(self.fetch(notice))
