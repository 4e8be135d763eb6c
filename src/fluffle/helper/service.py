"""The service of secure aggregation's helper. The helper answers the requests that the experiment
file of its operator allows.

A request contains a set of updates: their ids, clients, weights and sealed seeds::

    request ──unreadable, or not a set─────────────────> acked without an answer
        ──of another run, too few clients, a client or id twice, an invalid weight,
          a seal that does not open, a missing or wrong signature,
          an id that is in another set─────────────────> refused with a reason, nothing stored
        ──otherwise──> masks summed ──> set stored (ledger.py) ──> answered ──> acked

After a crash between two of these steps, the broker delivers the request again. If the set was
already stored, the helper computes the same sum again. The helper opens the seals before it stores
the set. If a seal does not open, a later request can therefore still contain the same updates.

The helper answers only for stored sets, and an update can be in only one set. For each update, the
aggregator therefore learns at most one sum that contains the update.
"""

import logging
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fluffle.base.errors import describe
from fluffle.broker import Broker, Closed, Delivery, Envelope
from fluffle.broker.transport import HelperPort
from fluffle.helper.ledger import HelperLedger
from fluffle.schemas import DecodeError, Experiment, Masks, RunStamp, UnmaskRequest, UserError
from fluffle.schemas.codec import one_line
from fluffle.schemas.secure_masks import (
    Member,
    Sealed,
    mask_sum,
    mask_sum_noise,
    require_cryptography,
    set_digest,
)
from fluffle.schemas.tables.secure_aggregation import SecureTable
from fluffle.schemas.tensors import Array, Tensors
from fluffle.schemas.wire.protocol import Mismatch

_log = logging.getLogger(__name__)

#: How often the loop checks whether to stop, in seconds.
_LOOK_UP_S = 0.5
#: The folder of a run's own helper, inside the run folder.
FOLDER = "helper"
#: Matches what follows a name in a run's id if the experiment's real name is longer.
_LONGER = re.compile(r".+-\d{8}-\d{6}-[0-9a-f]{4}")


class Refused(Exception):
    """The helper refuses to unmask a list of updates. The text is the reason, in one line."""


def _is_of(run_id: str, name: str) -> bool:
    """Returns whether a run belongs to the experiment with exactly this name."""
    rest = run_id.removeprefix(f"{name}-")
    return rest != run_id and not _LONGER.fullmatch(rest)


class HelperService:
    """The helper of secure aggregation: answers the requests of all runs of one experiment."""

    def __init__(
        self, experiment: Experiment, port: HelperPort, folder: Path, seed: int | None = None
    ) -> None:
        """seed: makes the helper's random numbers repeatable. Set a seed only if the run itself
        starts the helper.

        Raises: UserError if the library is missing or the folder cannot be used.
        """
        require_cryptography()
        self._port = port
        self._policy = experiment.secure_aggregation or SecureTable()
        self._name = experiment.experiment.safe_name
        self._ledger = HelperLedger(folder)
        self._seed = seed
        self._mismatch: Mismatch | None = None
        self._stop = threading.Event()

    @property
    def public_key(self) -> str:
        """The helper's public key, to be set as ``secure_aggregation.helper_key``."""
        return self._ledger.public

    def run(self) -> None:
        """Answer requests until ``stop`` is called."""
        while not self._stop.is_set():
            self.pump(_LOOK_UP_S)

    def stop(self) -> None:
        """Stop soon. Any thread may call this method."""
        self._stop.set()

    def close(self) -> None:
        """Close the ledger and the connection to the broker. May be called twice."""
        self._port.close()
        self._ledger.close()

    def pump(self, timeout_s: float) -> bool:
        """Answer one request. Returns False if no request arrived in time."""
        delivery = self._port.receive(timeout_s)
        if delivery is None:
            return False
        # A refusal would hold up the run, and ``_unmask`` checks the requests of any release.
        mismatch = delivery.envelope.mismatch
        if mismatch and mismatch != self._mismatch:
            _log.warning(mismatch.line("the helper", "the aggregator"))
        self._mismatch = mismatch
        answer = self._answer(delivery)
        if answer is not None:
            self._port.answer(Envelope.of(answer))
        elif mismatch and (run := RunStamp.of(delivery.envelope.headers)):
            self._port.answer(Envelope(b"", Masks.type, headers=run.model_dump()))  # for its log
        self._port.ack(delivery)
        return True

    def _answer(self, delivery: Delivery) -> Masks | None:
        try:
            request = delivery.envelope.message()
            if not isinstance(request, UnmaskRequest):
                raise DecodeError(f"the message has the type {request.type}")
            digest = request.digest
            members = request.members()
        except DecodeError as error:
            if delivery.envelope.mismatch is None:
                _log.warning("Ignored a message that is not a request: %s", one_line(str(error)))
            return None
        tensors: Tensors = {}
        refused = None
        try:
            tensors["masks/words"] = self._unmask(request, digest, members)
            _log.info(
                "Unmasked the sum of %d updates for version %d", len(members), request.version
            )
        except Refused as error:
            refused = str(error)
            _log.warning("Refused the request %s: %s", request.message_id, refused)
        return Masks(
            run=request.run,
            version=request.version,
            request=digest,
            refused=refused,
            tensors=tensors,
        )

    def _unmask(self, request: UnmaskRequest, digest: str, members: list[Member]) -> Array:
        """Store this set of updates, and return the sum of their masks. Raises: Refused."""
        policy = self._policy
        run_id = request.run.run_id
        if not _is_of(run_id, self._name):
            raise Refused(f"this helper works only for runs named {self._name}")
        if len({member.update_id for member in members}) < len(members):
            raise Refused("the request names an update twice")
        clients = {member.client for member in members}
        if len(clients) < len(members):
            raise Refused("the request has two updates of one client")
        if len(clients) < policy.min_clients:
            raise Refused(
                f"the request has {len(clients)} clients, but at least {policy.min_clients} are "
                "necessary"
            )
        if any(not 1 <= member.weight <= policy.max_weight for member in members):
            raise Refused(
                f"the weight of an update is not a whole number from 1 to {policy.max_weight}"
            )
        sealed = Sealed(run_id, request.words, policy.min_clients, policy.max_weight)
        try:
            words = mask_sum(members, sealed, self._ledger.private, policy.signing_keys)
        except DecodeError as error:
            raise Refused(str(error)) from None
        taken = self._ledger.record(digest, run_id, request.version, members)
        if taken is not None:
            raise Refused(f"update {taken} was already unmasked in another sum")
        if self._seed is None:
            # Compute the random numbers without the seals. If a client trains again after a crash,
            # its update has a new seal but the same values, and must get the same random numbers.
            bare = [member._replace(seal=b"") for member in members]
            key = self._ledger.private
            about = set_digest(run_id, request.words, bare)
        else:
            key = str(self._seed).encode()
            about = str(request.version)
        words += mask_sum_noise(words.size, key, about, policy.max_weight)
        return words


def own_helper(experiment: Experiment, broker: Broker, folder: Path) -> HelperService | None:
    """Returns a new helper for a simulation. The helper's files are in the run's folder. Returns
    None if the run does not use secure aggregation.

    Raises: UserError if the experiment names another helper.
    """
    table = experiment.secure_aggregation
    if table is None:
        return None
    if table.helper_key is not None:
        raise UserError(
            "secure_aggregation.helper_key is only for a separate helper, but this run starts a "
            "helper itself. Remove the key, or pass the URL of the helper's broker with --broker."
        )
    return HelperService(experiment, broker.helper(), folder / FOLDER, experiment.experiment.seed)


def check_helper_key(experiment: Experiment) -> None:
    """Check that the experiment has the helper's key, which clients need."""
    table = experiment.secure_aggregation
    if table is not None and table.helper_key is None:
        raise UserError(
            "[secure_aggregation] over a broker needs secure_aggregation.helper_key. `fluffle "
            "helper FILE` prints this key. Run the helper on a host of another organisation."
        )


@contextmanager
def serve_in_thread(helper: HelperService) -> Iterator[None]:
    """Inside this context, the helper answers requests in its own thread. If an error has ended
    this thread early, the context raises the error at its end.
    """
    failure: list[BaseException] = []

    def work() -> None:
        try:
            helper.run()
        except Closed:
            pass
        except BaseException as error:
            _log.error("The helper has ended: %s", describe(error))
            failure.append(error)

    thread = threading.Thread(target=work, name="helper", daemon=True)
    thread.start()
    try:
        yield
    finally:
        helper.stop()
        thread.join()
        helper.close()
    if failure:
        raise failure[0]
