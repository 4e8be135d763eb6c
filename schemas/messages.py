"""The messages of the protocol (docs/architecture.md), validated by sender and receiver.

A turn may carry its own arrays, base weights, amount of work and submodel. At the worker,
``Train.base`` joins them with the model.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from operator import index
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, Self

import numpy as np
from pydantic import Field, FiniteFloat, SkipValidation, ValidationError

from fluffle.schemas.errors import DecodeError
from fluffle.schemas.plan import Plan
from fluffle.schemas.secure_masks import SEAL_BYTES, SIGNED_SEAL_BYTES, Member, set_digest
from fluffle.schemas.submodel import MAX_CHARACTERS, Submodel, decode_submodel
from fluffle.schemas.tensors import Tensors
from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.schemas.wire.field_types import (
    MAX_METRICS,
    Count,
    ExampleCount,
    Metrics,
    Name,
    Seconds,
    Slots,
    Strict,
    Text,
)
from fluffle.schemas.wire.headers import EVALUATION_FIELDS, FACTS
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.schemas.wire.update_facts import (
    SiteHealth,
    UpdateFacts,
    UpdateOrigin,
    from_json,
    to_json,
)

#: The name of a client's state after a training. The name is empty before the client's first
#: training.
StateName = Annotated[str, Field(pattern=r"^([0-9a-f]{16})?$")]
_STATE_NAMES = r"^([0-9a-f]{16})?(,([0-9a-f]{16})?)*$"
Payload = Annotated[Tensors, SkipValidation]
#: A submodel as ``schemas.submodel.packed`` writes it.
PackedSubmodel = Annotated[str, Field(max_length=MAX_CHARACTERS)]
#: The largest number of steps or epochs in a turn.
MAX_WORK = 2**31 - 1
Work = Annotated[int, Field(ge=1, le=MAX_WORK)]

#: The turn that asks for version 0. Training starts with turn 1.
INITIALISE = 0


#: Fields that are also AMQP headers, so that RabbitMQ's UI shows them.
_SHOWN = ("version", "attempt", "client", "turn", "base_version", "worker", "kind")


class RunStamp(Strict):
    """Identifies a run and the aggregator process that leads the run. With these fields, receivers
    recognise messages of earlier runs and leaders.

    ``run_started`` is Unix time in milliseconds. If necessary, ``run_started`` is increased, so
    that a later run on the same broker always has a larger value. ``epoch`` grows with every start
    of an aggregator.
    """

    run_id: Name
    run_started: Count
    epoch: Count

    @classmethod
    def of(cls, headers: Mapping[str, int | str]) -> Self | None:
        """Returns the stamp in a message's headers; None if they have none."""
        try:
            return cls.model_validate({key: headers.get(key) for key in cls.model_fields})
        except ValidationError:
            return None


class Message(Strict):
    """A message. ``type`` is the message's name in the protocol and in RabbitMQ's UI."""

    type: ClassVar[str]
    run: RunStamp

    @property
    def message_id(self) -> str:
        """The message id in RabbitMQ's UI."""
        return f"{self.run.run_id}:{self.type}"

    @property
    def payload(self) -> Tensors | None:
        """The message's tensors, if its type has them."""
        tensors: Tensors | None = self.__dict__.get("tensors")
        return tensors

    def headers(self) -> dict[str, int | str]:
        """AMQP headers, which are readable without decoding the body."""
        fields = self.__dict__
        headers = self.run.__dict__.copy()
        for key in _SHOWN:
            if key in fields and fields[key] is not None:
                headers[key] = fields[key]
        return headers

    def with_headers(self, headers: Mapping[str, int | str]) -> Self:
        """Returns this decoded message with the fields that travel only in its headers."""
        plan: Plan | None = self.__dict__.get("plan")
        if plan is None:
            return self
        return self.model_copy(update={"plan": plan.in_run(RunTask.of(self.run.run_id, headers))})


class GlobalModel(Message):
    """The weights of a version, with the plan for training them."""

    type: ClassVar[str] = "global-model"

    version: Count
    attempt: Count = 0
    final: bool = False
    #: The counted updates of this version and all earlier ones.
    updates: Count = 0
    plan: Plan
    #: With ``plan.keeps_with_server``: the ``StateName`` from which each of the plan's sites
    #: continues, separated by commas.
    site_states: Annotated[str, Field(pattern=_STATE_NAMES, max_length=10_000)] | None = None
    #: Only for sending: the aggregator's release, which makes the model unreadable up to 0.9.0.
    release: Text | None = None
    tensors: Payload

    def state_of(self, site: str) -> str | None:
        """Returns the name of the state from which a site continues; None if the site decides."""
        if self.site_states is None:
            return None
        sites = (self.plan.residents or "").split()
        return dict(zip(sites, self.site_states.split(","), strict=False)).get(site)

    @property
    def message_id(self) -> str:
        return f"{self.run.run_id}:v{self.version}:{self.run.epoch}.{self.attempt}"

    @property
    def asks_for_weights(self) -> bool:
        """Whether this message asks the evaluator to make the weights of version 0. Such a message
        has a plan, but no tensors.
        """
        return not self.tensors

    @property
    def wants_test(self) -> bool:
        """Whether evaluations of this version include the test examples."""
        return self.final or self.plan.evaluation.test == "always"


class ModelNotice(GlobalModel):
    """A large model as a worker knows it before the download: everything but its tensors."""

    #: The hash of these tensors; empty if the aggregator has not named it.
    sha256: str
    #: The size of the download in bytes.
    size: int

    @property
    def asks_for_weights(self) -> bool:
        """False: the weights are on the broker."""
        return False


class Assignment(Message):
    """A turn: the request to train one client once. ``initialise`` asks for the weights of
    version 0.
    """

    type: ClassVar[str] = "assignment"

    kind: Literal["train", "initialise"] = "train"
    assignment_id: Name
    client: Name
    turn: Count
    version: Count
    #: Whether the client must train exactly ``version``, and no newer model (in cohort mode).
    exact_version: bool = False
    #: The state from which the client continues, if clients keep state.
    after: StateName | None = None
    #: Only a turn with ``initialise`` has a plan. For other turns, the plan comes with the model.
    plan: Plan | None = None
    #: The turn's own amount of work, instead of the plan's. A turn has at most one of the two.
    steps: Work | None = None
    epochs: Work | None = None
    #: Arrays for this client only. They replace the model's tensors of the same name.
    tensors: Annotated[Tensors | None, SkipValidation] = None
    #: The only weights that the client receives and sends. Default: the whole model.
    packed_submodel: PackedSubmodel | None = None
    #: DP-SGD: the noisy number of patients that this client has already sent in the run.
    noisy_count: Count | None = None

    @classmethod
    def to_initialise(cls, run: RunStamp, plan: Plan) -> Self:
        """Returns the turn that asks a worker to make the weights of version 0. A repeated request
        has the same id.
        """
        return cls(
            run=run,
            kind="initialise",
            assignment_id=assignment_id(run.run_id, INITIALISE, "0"),
            client="0",
            turn=INITIALISE,
            version=0,
            plan=plan,
        )

    def passed_by(self, worker: str) -> ClientFailed:
        """Returns the answer that leaves this turn to the others, with the header ``PASSED``."""
        return ClientFailed(
            run=self.run,
            update_id=self.assignment_id,
            client=self.client,
            turn=self.turn,
            base_version=self.version,
            worker=worker,
            reason="the worker leaves this turn to the others",
        )

    @property
    def message_id(self) -> str:
        return self.assignment_id

    @property
    def submodel(self) -> Submodel | None:
        """For each tensor of the turn's submodel, its index in the model's tensor."""
        return None if self.packed_submodel is None else decode_submodel(self.packed_submodel)


class _FromClient(UpdateOrigin, Message):
    """An answer to an assignment."""

    @property
    def message_id(self) -> str:
        return self.update_id


class _WithKind(_FromClient):
    """A class of its own, because ``sends`` comes before the measurements in a message's bytes."""

    sends: Literal["delta", "weights", "initial"]


class ClientUpdate(UpdateFacts, _WithKind):
    """An update: the result of a client's local training.

    If ``sends`` is "delta", the ``trainable`` tensors are the trained weights minus the base
    version. If ``sends`` is "weights", the ``trainable`` tensors are the trained weights.
    ``non_trainable`` tensors are always values, not differences. If ``sends`` is "initial", the
    message contains the first weights of the run, as the answer to ``initialise``.

    Attributes:
        tensors: The arrays that the client has sent, by name.
        client: The client's name.
        examples: The number of examples on which the client has trained.
        metrics: The metrics of the training, such as its loss.
        base_version: The version from which the training started.
    """

    type: ClassVar[str] = "client-update"

    #: The state from which the client continued, if clients keep state.
    after: StateName | None = None
    packed_submodel: PackedSubmodel | None = None
    tensors: Payload

    @property
    def submodel(self) -> Submodel | None:
        """The turn's submodel, if any: ``tensors[name]`` is for ``model[name][submodel[name]]``."""
        return None if self.packed_submodel is None else decode_submodel(self.packed_submodel)

    def headers(self) -> dict[str, int | str]:
        """See ``Message``. One header has the update's optional facts."""
        headers = super().headers()
        if optional := self.optional_facts():
            headers[FACTS] = to_json(optional)
        return headers

    def with_headers(self, headers: Mapping[str, int | str]) -> Self:
        """Returns this update with the optional facts in these headers."""
        optional = from_json(headers.get(FACTS))
        return self.model_copy(update=optional) if optional else self


class ClientFailed(_FromClient):
    """Reports a failed training, so that the aggregator need not wait for a deadline."""

    type: ClassVar[str] = "client-failed"

    reason: Text


#: The prefix of metrics that were measured on validation examples.
VALIDATION = "validation_"


class Evaluation(Message):
    """The metrics of a version on examples that no client trains on.

    Metrics whose names begin with ``validation_`` were measured on the validation examples, which
    are used for decisions. All other metrics were measured on the test examples.
    """

    type: ClassVar[str] = "evaluation"

    version: Count
    worker: Name
    metrics: Metrics
    examples: ExampleCount
    seconds: Seconds = 0.0
    #: Whether the loss is not finite. If the loss is not finite, no training can continue from this
    #: version.
    diverged: Literal[True] | None = None
    #: A site's scores, if its policy shares them.
    auc_bins: AucBins | None = None
    #: Only from a site, as in ``OptionalFacts``.
    data_edition: Count | None = None
    version_in_use: Count | None = None
    #: The version that the site has used so far, and its metrics on exactly the same examples.
    compared_version: Count | None = None
    compared_metrics: Metrics | None = None

    def headers(self) -> dict[str, int | str]:
        """See ``Message``. Each of the ``EVALUATION_FIELDS`` has a header."""
        headers = super().headers()
        for name in EVALUATION_FIELDS:
            if (value := getattr(self, name)) is not None:
                headers[name] = value.model_dump_json()
        return headers

    def with_headers(self, headers: Mapping[str, int | str]) -> Self:
        """See ``Message``. Invalid headers are left out, because the metrics count without them."""
        fields = {}
        for name in EVALUATION_FIELDS.keys() & headers.keys():
            with suppress(ValidationError):
                fields[name] = EVALUATION_FIELDS[name].model_validate_json(str(headers[name]))
        return self.model_copy(update=fields)

    @property
    def message_id(self) -> str:
        return f"{self.run.run_id}:evaluation:v{self.version}:{self.worker}"

    @property
    def has_test(self) -> bool:
        """Whether the model was tested on test examples, not only on validation examples."""
        return not self.metrics or not all(name.startswith(VALIDATION) for name in self.metrics)


class Event(Message):
    """A message that informs people, and may be lost. Events decide only for whom a version
    waits and which weights stay, and tell of a site's withdrawal.
    """

    type: ClassVar[str] = "event"

    #: unable: this worker cannot take part, and ``reason`` says why.
    #: left, with a ``reason``: it stands by, and may join again.
    #: evaluating: an evaluator begins to measure ``version``. With a ``reason``: it has failed to.
    #: new_data: a site has read the rows of ``data_edition``, and has not trained on them yet.
    #: heartbeat: a site of an endless run is there, and will say so again within ten seconds.
    kind: Literal["joined", "training", "left", "unable", "evaluating", "new_data", "heartbeat"]
    worker: Name
    client: Name | None = None
    slots: Slots | None = None
    peak_rss_mb: FiniteFloat | None = None
    reason: Text | None = None
    version: Count | None = None
    data_edition: Count | None = None
    #: Only with a heartbeat.
    health: SiteHealth | None = None


class Rejection(Message):
    """Tells a sender why the aggregator has rejected its message. It may be lost."""

    type: ClassVar[str] = "rejection"

    #: The id of the rejected message, if it has one.
    update_id: Text | None = None
    #: A key of ``REASONS``, and a sentence for people.
    reason: Name
    detail: Text
    #: Whether the message has only come at the wrong time, so that its sender can go on as before.
    harmless: bool


class StateRequest(Message):
    """Asks the leader for a pooled client's state (``schemas.weights.client_states``)."""

    type: ClassVar[str] = "state-request"

    worker: Name
    client: Name
    #: None asks only for the name of the client's state in the newest version.
    name: StateName | None = None


class ClientState(Message):
    """The answer to a ``StateRequest``. It has no tensors if the run does not have the state."""

    type: ClassVar[str] = "client-state"

    name: StateName
    #: Whether the client has moved on, so that no update from this state can count.
    outdated: bool = False
    tensors: Annotated[Tensors | None, SkipValidation] = None


class UnmaskRequest(Message):
    """The aggregator's request to the helper: it asks for the weighted sum of the masks of some
    updates.

    ``tensors`` contains, for k updates:

    - ``members/names``: UTF-8 text, in which each line has an update's id and its client;
    - ``members/weights``: int64, [k];
    - ``members/seals``: uint8, [k, SEAL_BYTES]. If the updates are signed: [k, SIGNED_SEAL_BYTES].
    """

    type: ClassVar[str] = "unmask-request"

    #: The version that needs the sum.
    version: Count
    words: Annotated[int, Field(ge=0, le=2**28)]
    tensors: Payload

    @classmethod
    def of(cls, run: RunStamp, version: int, words: int, members: Sequence[Member]) -> Self:
        """Returns a request to unmask these updates."""
        lines = "\n".join(f"{member.update_id} {member.client}" for member in members)
        seals = b"".join(member.seal for member in members)
        return cls(
            run=run,
            version=version,
            words=words,
            tensors={
                "members/names": np.frombuffer(lines.encode(), np.uint8),
                "members/weights": np.array([member.weight for member in members], np.int64),
                "members/seals": np.frombuffer(seals, np.uint8).reshape(len(members), -1),
            },
        )

    def members(self) -> list[Member]:
        """Returns the updates whose masks are requested. Raises: DecodeError."""
        try:
            names = self.tensors["members/names"].tobytes().decode().split("\n")
            weights = self.tensors["members/weights"]
            seals = self.tensors["members/seals"]
            if weights.dtype != np.int64 or seals.dtype != np.uint8:
                raise DecodeError("the weights must be int64, and the seals uint8")
            shapes = [(len(names), size) for size in (SEAL_BYTES, SIGNED_SEAL_BYTES)]
            if weights.shape != (len(names),) or seals.shape not in shapes:
                raise DecodeError("there must be one weight and one seal for each name")
            pairs = [_member_name(line) for line in names]
        except (KeyError, ValueError) as error:
            raise DecodeError(
                f"the set of updates cannot be read ({type(error).__name__})"
            ) from None
        return [
            Member(update_id, client, int(weight), sealed.tobytes())
            for (update_id, client), weight, sealed in zip(pairs, weights, seals, strict=True)
        ]

    @property
    def digest(self) -> str:
        """A hash of the requested updates, the same for every aggregator that asks for them."""
        return set_digest(self.run.run_id, self.words, self.members())

    @property
    def message_id(self) -> str:
        return f"{self.run.run_id}:unmask:v{self.version}"


class Masks(Message):
    """The helper's answer: the sum of the masks (``masks/words``, uint32, [words]), or the
    reason for a refusal.
    """

    type: ClassVar[str] = "masks"

    version: Count
    #: The digest of the request.
    request: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
    refused: Text | None = None
    tensors: Payload

    @property
    def message_id(self) -> str:
        return f"{self.run.run_id}:masks:v{self.version}"


def _member_name(line: str) -> tuple[str, str]:
    update_id, client = line.split(" ")
    for part in (update_id, client):
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._:-]{0,199}", part):
            raise ValueError(part)
    return update_id, client


@lru_cache(maxsize=MAX_METRICS)
def metric_name(text: str) -> str:
    """Returns this text in a form that messages allow as the name of a metric."""
    return re.sub(r"^\W|[^\w .,:;@%/()+*^~#-]", "_", text)[:64] or "_"


def assignment_id(run_id: str, turn: int, client: str) -> str:
    """Returns the id of a turn. The update that answers the turn has the same id."""
    return f"{run_id}:{turn}:{client}"


def state_name(after: str, turn: int, base_version: int) -> str:
    """Returns the name of the state that a client has after this training.

    after: the name of the state with which the client began the training.

    In one run, a client's training and its new state depend only on these three arguments.
    """
    return hashlib.sha256(f"{after}:{turn}:{base_version}".encode()).hexdigest()[:16]


def site_update_id(run_id: str, client: str, base_version: int, attempt: int) -> str:
    """Returns the id of a site's update. A site trains once for each version and attempt."""
    return f"{run_id}:{client}:v{base_version}.{attempt}"


def client_of(run_id: str, update_id: str) -> str | None:
    """Returns the client that an update's id names. None if the id does not belong to this run."""
    if not update_id.startswith(f"{run_id}:"):
        return None
    first, _, second = update_id.removeprefix(f"{run_id}:").partition(":")
    return second if first.isdecimal() else first


#: The types of messages in the updates queue.
FromWorker = ClientUpdate | ClientFailed | Evaluation

TYPES: Mapping[str, type[Message]] = {
    cls.type: cls
    for cls in (
        GlobalModel,
        Assignment,
        ClientUpdate,
        ClientFailed,
        Evaluation,
        Event,
        Rejection,
        StateRequest,
        ClientState,
        UnmaskRequest,
        Masks,
    )
}


class ModelOrder(NamedTuple):
    """A key that sorts models by age."""

    run_started: int
    epoch: int
    version: int
    attempt: int


def model_order(headers: Mapping[str, Any]) -> ModelOrder:
    """Returns a model's order, from its AMQP headers.

    Raises: KeyError, TypeError if the headers are not from Fluffle.
    """
    return ModelOrder(
        index(headers["run_started"]),
        index(headers["epoch"]),
        index(headers["version"]),
        index(headers["attempt"]),
    )
