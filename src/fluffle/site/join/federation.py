"""``fl.join``, and the objects that a user's loop gets from it."""

import logging
import math
import operator
import re
import threading
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from fluffle.base.errors import describe, printable
from fluffle.base.logs import WarnOnce, default_logging
from fluffle.broker import Envelope
from fluffle.broker.rabbitmq.amqp.broker_url import add_url_parameters
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import Event, GlobalModel, RunStamp, UserError
from fluffle.schemas.messages import Rejection
from fluffle.schemas.tables.participation import SITE_NAME
from fluffle.schemas.tensors import first_non_finite
from fluffle.site.join.handover import Answer, LoopChild, LoopGate, LoopLauncher, Turn
from fluffle.site.join.weight_forms import WeightForm, tensors_like
from fluffle.site.service.model_store import weights_of
from fluffle.site.service.service import SiteService
from fluffle.site.service.state_machine import TIMEOUTS_S
from fluffle.site.training_process.protocol import Failure, TaskSource, Trained
from fluffle.worker.datasets.cache import state_folder
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.model_receiver import iter_models, with_weights
from fluffle.worker.services.shutdown import LEAVE_S
from fluffle.worker.services.turn_answers import sanitise_metrics

_log = logging.getLogger(__name__)

#: A restart of the broker or of the centre causes these rejections, and the next update counts.
_PASSING = ("incomplete", "unknown_run", "unknown_version")


@dataclass(frozen=True)
class Model:
    """A version of the run's model.

    Attributes:
        version: The number of the version.
        weights: A copy of its weights, in the form of those that you have passed to ``join``.
    """

    version: int
    weights: Any = field(repr=False)


class Federation:
    """Your part in a run, from ``join``. A loop over it gets the newest ``Model`` whenever it is
    your turn, and ends with the run. If the centre refuses you or an update, the loop raises a
    ``UserError``.
    """

    def __init__(self, broker: RabbitMQBroker, name: str, form: WeightForm) -> None:
        self._broker = broker
        self._name = name
        self._form = form
        self._stack: ExitStack | None = None
        self._has_left = threading.Event()
        self._warn = WarnOnce(_log)
        #: The turn that waits for ``send``.
        self._turn: Turn | None = None
        #: A new loop gets the model of that turn again, as after an error in the last loop.
        self._is_begun_again = False
        self._is_over = False
        self._result: Model | None = None
        self._leader: RunStamp | None = None

    def __enter__(self) -> Self:
        if self._stack is not None:
            raise UserError("this federation was already entered. Call fl.join again.")
        with ExitStack() as stack:
            stack.enter_context(default_logging())
            port = self._broker.worker(self._name, 0)
            stack.callback(port.close)
            self._gate = LoopGate(port, has_weights=bool(self._form.first))
            port.hear_rejections(self._on_rejection)
            self._child = LoopChild(self._gate, self._name, self._form.first)
            self._service = SiteService(
                self._gate,
                self._name,
                states=ClientStates(state_folder(), memory_bytes=0),
                on_model=self._on_model,
                own=TaskSource(),
                launches=LoopLauncher(child=self._child),
            )
            self._thread = threading.Thread(target=self._serve, name="fl.join", daemon=True)
            self._thread.start()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        assert self._stack is not None
        with self._stack:
            self._has_left.set()
            self._service.stop()
            failure = None
            if self._turn is not None and isinstance(error, Exception):
                failure = Failure(kind=type(error).__name__, text=describe(error))
            self._turn = None
            self._child.answers.put(failure)
            self._thread.join(LEAVE_S)

    def __iter__(self) -> Self:
        self._is_begun_again = True
        return self

    def __next__(self) -> Model:
        self._check_is_open()
        if self._turn is not None and self._is_begun_again:
            self._is_begun_again = False
            return Model(self._turn.model.version, self._form.for_user(self._turn.base))
        self._is_begun_again = False
        if self._turn is not None:
            raise UserError(
                f"nothing was sent for version {self._turn.model.version}. Call federation.send() "
                "once for each model, or leave the loop."
            )
        self._gate.is_wanted.set()
        news = None if self._is_over else self._gate.for_loop.get()
        if isinstance(news, BaseException):
            raise news
        if news is None:
            self._is_over = True
            raise StopIteration
        self._gate.is_wanted.clear()
        self._turn = news
        return Model(news.model.version, self._form.for_user(news.base))

    def send(
        self,
        weights: Any,
        *,
        examples: int,
        metrics: Mapping[str, Any] | None = None,
        evaluation: Mapping[str, Any] | None = None,
    ) -> None:
        """Send the result of your training, and wait until the broker has stored it.

        Args:
            weights: All weights after the training, not their change.
            examples: The number of examples on which you have trained.
            metrics: The metrics of the training, such as its loss.
            evaluation: The metrics of the model that you have received, on your held-out examples.
                Their mean over the clients chooses the best version.

        Raises:
            UserError: If an argument cannot be sent. You can then call ``send`` again.
        """
        self._check_is_open()
        if (turn := self._turn) is None:
            raise UserError(
                "no model waits for its weights. Call send() once for each model, inside the loop."
            )
        if evaluation and not self._gate.policy.shares_results(turn.model.plan):
            raise UserError("the run's noise or masks would not cover evaluation=. Leave it out.")
        tensors = tensors_like(turn.base, weights)
        reported = _numbers(metrics, "metrics")
        if first_non_finite(tensors) or not math.isfinite(reported.get("loss", 0.0)):
            raise UserError(
                "the weights or the loss contain NaN or infinity, so the training has diverged. "
                "Check the examples, or try a smaller learning rate."
            )
        count = _count(examples)
        trained = Trained(tensors=tensors, examples=count, metrics=reported, extra={}, state={})
        answer = Answer(trained, _numbers(evaluation, "evaluation"))
        self._turn = None
        self._child.answers.put(answer)
        self._gate.is_idle.wait()

    def announce_rows(self) -> None:
        """Tell an endless run that you have new examples, so that it ends its rest at once. The
        loop waits during a rest, so call this from another thread.
        """
        self._check_is_open()
        if self._leader is not None:  # otherwise, your first update is still to come
            event = Event(run=self._leader, kind="new_data", worker=self._name, client=self._name)
            self._gate.emit(Envelope.of(event))

    @property
    def result(self) -> Model:
        """The run's model, after the loop has ended with the run."""
        if self._result is None:
            raise UserError("the run has no result yet. It has one when the loop ends by itself.")
        return self._result

    def _check_is_open(self) -> None:
        if self._stack is None or self._has_left.is_set():
            raise UserError("use the federation inside the block `with fl.join(…) as federation:`")

    # ---- in other threads

    def _serve(self) -> None:
        try:
            self._service.run()
            self._result = self._fetch_result()
        except BaseException as error:
            self._gate.for_loop.put(error)
        finally:
            self._gate.for_loop.put(None)
            self._gate.is_idle.set()

    def _fetch_result(self) -> Model | None:
        """If the result is the best version, it follows the last one."""
        until = time.monotonic() + TIMEOUTS_S["await best"]
        newest = None
        for arrived in iter_models(self._gate, self._name, self._has_left):
            if arrived and arrived[0].model.final:
                newest = arrived[0]
            if newest and (newest.headers.result_version is not None or time.monotonic() > until):
                break
            if newest is None and arrived:  # the next run has already replaced it
                return None
        whole = newest and with_weights(newest, self._gate, self._name, self._has_left)
        if whole is None or not whole.model.final:
            return None
        version = whole.headers.result_version
        if version is None or not weights_of(whole.model, version):
            version = whole.model.version
        return Model(version, self._form.for_user(weights_of(whole.model, version)))

    def _on_model(self, model: GlobalModel, size: int) -> None:
        self._leader = model.run
        if model.asks_for_weights and not self._gate.policy.shares_first_weights(model.plan):
            remedy = "" if self._form.first else "Pass weights= to fl.join at one client. Or: "
            self._warn(
                f"the run has no version 0 yet, and this client cannot make it. {remedy}Start the "
                "aggregator with --initial FILE."
            )

    def _on_rejection(self, rejection: Rejection) -> None:
        if rejection.reason == "name_in_use":
            self._service.on_reply(rejection)
        elif not (rejection.harmless or rejection.reason in _PASSING):
            why = f"{rejection.reason}: {printable(rejection.detail, 500)}"
            self._gate.for_loop.put(UserError(f"the centre has rejected the update ({why})"))


def join(
    broker: str,
    *,
    name: str,
    weights: Any = None,
    federation: str = "fluffle",
    connect_timeout: float | None = None,
    tls_ca: str | Path | None = None,
    password_file: str | Path | None = None,
) -> Federation:
    """Take part in a run from your own training loop. Use the result in a ``with`` block.

    Args:
        broker: The URL of RabbitMQ.
        name: Your name in ``participation.residents``.
        weights: Your model's weights: an array, a list of arrays, Keras's ``model.weights``, or a
            dict such as PyTorch's ``state_dict()``. Models reach you in the same form. If the run
            has no version 0, it begins with the first client's. Default: you get NumPy's arrays,
            in a dict, or in a list if they have no names.
        federation: The prefix of the run's queues.
        connect_timeout: For how many seconds to try the first connection. Default: no limit.
        tls_ca: The certificate of the authority that has signed the broker's. Default: the
            system's authorities.
        password_file: A file with the password of the user in the URL.

    Returns:
        The object to loop over. It connects when the ``with`` block begins.

    Raises:
        UserError: If the name or the weights cannot be used, or if the broker refuses you.
    """
    if not (isinstance(name, str) and re.fullmatch(SITE_NAME, name)) or name.isdecimal():
        raise UserError(
            f"name={name!r}: use up to 64 letters, digits, hyphens and underscores, but not only "
            "digits"
        )
    timeout_s = math.inf if connect_timeout is None else connect_timeout
    ca, password = (None if file is None else Path(file) for file in (tls_ca, password_file))
    url = add_url_parameters(broker, ca, password=password) if ca or password else broker
    connection = RabbitMQBroker(url, federation, name, connect_timeout_s=timeout_s)
    return Federation(connection, name, WeightForm(weights))


def _count(examples: Any) -> int:
    try:
        if not isinstance(examples, bool) and 0 < (count := operator.index(examples)) <= 2**40:
            return count
    except TypeError:
        pass
    raise UserError(
        f"examples={printable(repr(examples), 40)}: pass the number of your training examples, "
        "which must be a whole number from 1 on"
    )


def _numbers(metrics: Mapping[str, Any] | None, argument: str) -> dict[str, float]:
    if not isinstance(metrics, Mapping | None):
        raise UserError(f"{argument}= must be a dict of numbers, such as {{'loss': 0.3}}")
    return sanitise_metrics(metrics or {})
