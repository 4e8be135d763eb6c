"""Watches a ServerApp's strategy, because its models and metrics do not pass through the grid.

Fluffle wraps the methods of all classes of strategies, in both of Flower's interfaces. The wrappers
pass on arguments and results as they are. If one method calls another, as in a subclass or in a
wrapper for privacy, only the outer call counts.
"""

import inspect
import io
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial, wraps
from typing import Any

import numpy as np

from fluffle.base.signatures import signature_of
from fluffle.flower.grid.interface import fatal_user_errors
from fluffle.flower.grid.rounds import Rounds
from fluffle.flower.grid.run_folder import RunFolder
from fluffle.flower.internals import replace_member
from fluffle.flower.metrics import with_loss
from fluffle.flower.privacy import private_part
from fluffle.flower.releases import ArrayRecord, OlderStrategy, Parameters, Server, Strategy
from fluffle.schemas import Tensors, UserError
from fluffle.schemas.tensors import DTYPES, dtype_name, is_float
from fluffle.worker.tasks.named_arrays import arrays_to_tensors, tensor_name

#: Calls a method of the app with these arguments, and returns its result.
Watch = Callable[..., Any]
_WATCHED = "__fluffle_watches__"


class StrategyObserver:
    """Tells ``Rounds`` what the strategies of this process do."""

    def __init__(self, rounds: Rounds, folder: RunFolder, versions: int | None) -> None:
        """versions: the number of rounds, if the user has changed it."""
        self._rounds = rounds
        self._folder = folder
        self._versions = versions
        #: Whether the app has called one of Flower's loops, whose number of rounds can be changed.
        self.has_seen_loop = False
        self.has_seen_privacy = False
        self._in_loop = False
        self._in_step = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Inside this context, the methods are wrapped, also those of classes that are new."""
        of_strategies: dict[str, Watch] = {
            "start": self._loop,
            "configure_train": partial(self._step, self._configuring, None),
            "configure_fit": partial(self._step, self._configuring, None),
            "aggregate_train": partial(self._step, None, self._aggregated),
            "aggregate_fit": partial(self._step, None, self._aggregated),
            "aggregate_evaluate": partial(self._step, None, partial(self._measured, "clients")),
            "evaluate": partial(self._step, self._evaluating, partial(self._measured, "server")),
        }
        with ExitStack() as stack:
            _wrap_family(stack, Strategy, of_strategies)
            _wrap_family(stack, OlderStrategy, of_strategies)
            _wrap_family(stack, Server, {"fit": self._loop})
            yield

    def _loop(self, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        call = signature_of(method).bind(*args, **options)
        call.apply_defaults()
        given = call.arguments
        if callable(evaluate := given.get("evaluate_fn")):
            measured = partial(self._measured, "server")
            given["evaluate_fn"] = wraps(evaluate)(partial(self._step, None, measured, evaluate))
        if self._in_loop or not isinstance(given.get("num_rounds"), int):
            return method(*call.args, **call.kwargs)
        given["num_rounds"] = self._versions or given["num_rounds"]
        self.has_seen_loop = True
        with fatal_user_errors():
            if "initial_arrays" in given:
                self._rounds.begin(model_of(given["initial_arrays"]))
            self._folder.expect(self._rounds.version + given["num_rounds"])
        self._in_loop = True
        try:
            return method(*call.args, **call.kwargs)
        finally:
            self._in_loop = False

    def _step(
        self,
        before: Callable[[Any, Any], None] | None,
        after: Callable[[Any], None] | None,
        method: Callable[..., Any],
        *args: Any,
        **options: Any,
    ) -> Any:
        """before: gets the strategy and the model of the call. after: gets the call's result."""
        if self._in_step:
            return method(*args, **options)
        models = [one for one in (*args, *options.values()) if isinstance(one, _MODELS)]
        if before is not None and models:
            with fatal_user_errors():
                before(args[0], models[0])
        self._in_step = True
        try:
            result = method(*args, **options)
        finally:
            self._in_step = False
        if after is not None:
            with fatal_user_errors():
                after(result)
        return result

    def _configuring(self, strategy: Any, model: Any) -> None:
        self._evaluating(strategy, model)
        if not self.has_seen_privacy and private_part(strategy) is not None:
            self.has_seen_privacy = True
            if not self._folder.is_virtual:
                # Flower's noise comes from this generator, which the run's seed must not decide.
                secret = np.random.SeedSequence(self._folder.journal.secret())
                np.random.seed(secret.generate_state(4))

    def _evaluating(self, strategy: Any, model: Any) -> None:
        if self._rounds.lacks_model:
            self._rounds.begin(model_of(model))

    def _aggregated(self, result: Any) -> None:
        model = result[0] if isinstance(result, tuple) and result else None
        self._rounds.end(model_of(model) if isinstance(model, _MODELS) else None)

    def _measured(self, where: str, result: Any) -> None:
        with suppress(TypeError, ValueError):  # only the app's own loop can use such a result
            self._rounds.measured(where, with_loss(result) if type(result) is tuple else result)


_MODELS = ArrayRecord, Parameters


def model_of(model: Any) -> Tensors:
    """Returns a model of either interface as a version. What is no array of numbers, such as the
    trees of XGBoost, is stored as bytes.
    """
    if isinstance(model, Parameters):
        stored = {str(at): data for at, data in enumerate(model.tensors)}
    elif isinstance(model, ArrayRecord):
        stored = {name: array.data for name, array in model.items()}
    else:
        return {}
    arrays = {name: _array_in(data) for name, data in stored.items()}
    with suppress(UserError):
        return arrays_to_tensors(arrays)
    # Fluffle's own strategies could not train this model, but the app's can.
    return {
        tensor_name("trainable" if is_float(array) else "non_trainable", name): array
        for name, array in arrays.items()
    }


def _array_in(data: bytes) -> Any:
    if data.startswith(np.lib.format.MAGIC_PREFIX):
        with suppress(ValueError):
            array = np.load(io.BytesIO(data), allow_pickle=False)
            if dtype_name(array) in DTYPES:
                return array
    return np.frombuffer(data, np.uint8)


def _wrap_family(stack: ExitStack, base: Any, watches: dict[str, Watch]) -> None:
    """Wrap methods of this class and of all subclasses, also new ones, until ``stack`` ends."""

    def wrap(kind: Any) -> None:
        for name, watch in watches.items():
            method = inspect.getattr_static(kind, name, None)
            if inspect.isfunction(method) and getattr(method, _WATCHED, None) is not method:
                replace_member(stack, kind, name, _wrapped(method, watch))
        for subclass in kind.__subclasses__():
            wrap(subclass)

    def on_subclass(kind: Any, /, **options: Any) -> None:
        super(base, kind).__init_subclass__(**options)
        wrap(kind)

    wrap(base)
    replace_member(stack, base, "__init_subclass__", classmethod(on_subclass))


def _wrapped(method: Callable[..., Any], watch: Watch) -> Callable[..., Any]:
    @wraps(method)
    def wrapper(*args: Any, **options: Any) -> Any:
        return watch(method, *args, **options)

    setattr(wrapper, _WATCHED, wrapper)
    return wrapper
