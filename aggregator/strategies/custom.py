"""A user's strategy: a class in a Python file beside the experiment file.

The class gets ``[aggregation.parameters]`` as keyword arguments. If the strategy raises an error or
returns a wrong result, the run ends with one line for the strategy's author.
"""

import inspect
import logging
import math
from collections.abc import Mapping
from numbers import Integral, Real
from pathlib import Path
from typing import Any, Literal, cast, get_args

import numpy as np
from pydantic import ValidationError

from fluffle.aggregator.strategies import non_trainable
from fluffle.aggregator.strategies.arithmetic.state_operations import with_model
from fluffle.aggregator.strategies.base import (
    SENT_STATE,
    Evaluating,
    Parameters,
    State,
    Strategy,
    model_of,
)
from fluffle.aggregator.strategies.extras import ASKING_METHODS, METHODS, Order, methods_of
from fluffle.aggregator.strategies.lost_writes import StepWatch
from fluffle.base.signatures import signature_of
from fluffle.plugins import user_code
from fluffle.plugins.attributes import AttributeWatch
from fluffle.plugins.registry import STRATEGY, call_plugin, explain_plugin_errors
from fluffle.schemas import ClientUpdate, Experiment, Tensors, UserError
from fluffle.schemas.consistency import check_consistent
from fluffle.schemas.messages import MAX_WORK
from fluffle.schemas.tables.aggregation import AggregationTable, CustomParameters
from fluffle.schemas.tables.algorithms import Asks
from fluffle.schemas.tensors import DTYPES, NAME, Array, first_non_finite, spec, spec_mismatch
from fluffle.schemas.weights.extras import checked_extras

_log = logging.getLogger(__name__)

#: Properties of an experiment that a strategy's table may decide, with their keys.
_DERIVED = {
    "quorum": "aggregation.quorum",
    "max_staleness": "aggregation.max_staleness",
    "min_updates": "aggregation.min_updates",
}


def custom_strategy(experiment: Experiment, folder: Path, is_earlier: bool = False) -> Strategy:
    """Returns the user's strategy that the experiment names. The strategy comes from an installed
    package, or from ``FILE.py:Class`` in the folder. is_earlier: as in ``CustomStrategy``.
    """
    table = experiment.aggregation
    assert isinstance(table, CustomParameters)
    made = STRATEGY.load(table.strategy, folder)
    if not inspect.isclass(made):
        raise UserError(f"The strategy {table.strategy} is not a class.")
    if issubclass(made, Parameters):
        return CustomStrategy(_made_by(made, table, experiment), is_earlier)
    called = f"{made.__name__} in {user_code.file_of(made).name}"
    missing = [verb for verb in ("init", "accept", "step") if not _defines(made, verb)]
    if missing:
        raise UserError(
            f"{called} lacks these methods: {', '.join(missing)}. fluffle.Strategy describes them."
        )
    problem = "Cannot create the strategy with [aggregation.parameters]"
    with explain_plugin_errors(problem, made):
        strategy = cast(Strategy, made(**table.parameters or {}))
    if getattr(strategy, "sends", None) not in ("changes", "delta", "weights"):
        raise UserError(
            f"{called} must set sends = 'delta' or sends = 'weights'. For only the trained "
            "tensors, set sends = 'changes'."
        )
    return CustomStrategy(strategy, is_earlier, experiment.experiment.seed)


def _made_by(kind: type[Parameters], table: CustomParameters, experiment: Experiment) -> Strategy:
    """Returns the strategy of a file in the form of Fluffle's own."""
    common = table.model_dump(include=set(AggregationTable.model_fields), exclude_defaults=True)
    del common["strategy"]
    try:
        own = kind.model_validate(common | (table.parameters or {}))
        meant = experiment.model_copy(update={"aggregation": own})
        check_consistent(meant, stored=True)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(["aggregation.parameters", *map(str, first["loc"])])
        raise UserError(f"{table.strategy}: {where}: {first['msg']}") from None
    except ValueError as error:
        raise UserError(f"{table.strategy}: {error}") from None
    for name, key in _DERIVED.items():
        if getattr(meant, name) != getattr(experiment, name):
            raise UserError(
                f"{table.strategy} needs {key} = {getattr(meant, name)}, but a strategy in a file "
                "cannot change this key's default. Set the key in the experiment."
            )
    return call_plugin("strategy", kind, lambda: own.make(meant))


class CustomStrategy:
    """Calls a user's strategy, and checks the result of each method. An optional method exists only
    if the user's strategy has it.
    """

    def __init__(self, strategy: Strategy, is_earlier: bool = False, seed: int = 0) -> None:
        """is_earlier: whether a release before 0.3.0 began the run. Other optional methods than
        ``ASKING_METHODS`` were then the user's own.
        """
        self.strategy = strategy
        self._file = user_code.file_of(type(strategy)).name
        self._sees_all = str(strategy.sends) != "changes"
        self._growth = non_trainable.GrowthWatch(f"{type(strategy).__name__} in {self._file}")
        self._writes = StepWatch(self._name_of("step"))
        self.attributes = AttributeWatch(strategy)
        # An argument with a default is the user's own.
        asked = signature_of(strategy.init).parameters.get("seed")
        self._seed = {"seed": seed} if asked and asked.default is asked.empty else {}
        if isinstance(strategy, Evaluating):
            self.on_evaluation = self._on_evaluation
        asks = getattr(strategy, "asks", None)
        methods = methods_of(strategy)
        is_asking = isinstance(asks, str) and asks in get_args(Asks)
        if is_earlier:
            is_asking = is_asking and {*ASKING_METHODS} <= {*methods}
            methods = [*ASKING_METHODS] if is_asking else []
        if is_asking:
            self.asks = asks
        for name in methods:
            setattr(self, name, getattr(self, f"_{name}"))
        self._evaluates_another = "evaluated_model" in methods
        self._with_now = [
            verb
            for verb in ("accept", "step")
            if not is_earlier and "now" in signature_of(getattr(strategy, verb)).parameters
        ]
        self.reads_clock = bool(self._with_now)
        self._used = [*methods, *(["asks"] if is_asking else [])]

    def tell_use(self) -> None:
        """Log which optional members Fluffle uses, because a user's own may have these names."""
        name = f"{type(self.strategy).__name__} in {self._file}"
        used = [*self._used, *(f"the argument now of {verb}" for verb in self._with_now)]
        present = [one for one in (*METHODS, "asks") if getattr(self.strategy, one, None)]
        if used:
            _log.info(f"Of {name}, Fluffle also uses: {', '.join(used)} (docs/own-method.md).")
        if own := [one for one in present if one not in used]:
            _log.info(f"Of {name}, Fluffle does not use: {', '.join(own)} (docs/own-method.md).")

    def divergence_advice(self) -> str | None:
        """Returns a sentence if the strategy has received tensors that clients do not train."""
        return self._growth.advice()

    @property
    def sends(self) -> Literal["delta", "weights"]:
        """What clients send: "delta" or "weights"."""
        return self.strategy.sends if self._sees_all else "delta"

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0."""
        given = self._visible(weights)
        own = self._checked("init", self._call("init", given, **self._seed), given)
        return self._version(self._completed(own, with_model(weights)))

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add an update to the buffer."""
        if self._sees_all:
            self._growth.see(state, update)
            return self._changed("accept", state, update, staleness, now=update.arrived_s)
        weight_before = non_trainable.weight_in(state)
        changes = update.model_copy(
            update={"tensors": non_trainable.without_hidden(update.tensors)}
        )
        state = self._changed("accept", state, changes, staleness, now=update.arrived_s)
        return non_trainable.with_update(state, update, weight_before)

    def step(self, state: State, now: float | None = None) -> State:
        """Returns the state of the next version, with an empty buffer. Raises: UserError if the
        model has NaN or infinity.
        """
        before = self._own(state)
        given = self._visible(before)
        own = self._writes.step(given, lambda: self._state("step", given, now=now))
        own = self._completed(own, before)
        self.attributes.see_version()
        if self._sees_all:
            self._growth.check(model_of(own))
        else:
            own = non_trainable.with_means(own)
        if name := first_non_finite(model_of(own)):  # no client could train on such values
            raise UserError(f"{self._error_prefix('step')} NaN or infinity in model/{name}.")
        return self._version(own)

    # ---- optional methods

    def _on_evaluation(self, state: State, version: int, metrics: Mapping[str, float]) -> State:
        return self._changed("on_evaluation", state, version, metrics)

    def _broadcast(self, state: State) -> Tensors:
        extras = self._read("broadcast", self._own(state))
        return checked_extras(extras, self._error_prefix("broadcast"), may_replace_weights=True)

    def _wants(self, model: Tensors) -> Tensors:
        return checked_extras(
            self._call("wants", self._visible(model)), self._error_prefix("wants")
        )

    def _for_client(self, state: State, client: str) -> Order | None:
        """Returns an order whose arrays are copies in the form that messages need."""
        order = self._read("for_client", self._own(state), client)
        said = self._error_prefix("for_client")
        if order is None:
            return None
        if not isinstance(order, Order):
            raise UserError(f"{said} {type(order).__name__}, not a fluffle.Order or None.")
        if order.steps is not None and order.epochs is not None:
            raise UserError(f"{said} both steps and epochs. Set only one of them.")
        return Order(
            checked_extras(order.send, said),
            None if order.weights is None else _weights(order.weights, model_of(state), said),
            _work(order.steps, f"{said} steps"),
            _work(order.epochs, f"{said} epochs"),
            order.submodel,
        )

    def _evaluated_model(self, own: State) -> Tensors:
        model = model_of(own)
        weights = self._read("evaluated_model", own)
        return model | _weights(weights, model, self._error_prefix("evaluated_model"))

    def _due_at(self, state: State) -> float:
        due = self._read("due_at", self._own(state))
        if due is None:
            return math.inf
        if not isinstance(due, Real) or math.isnan(due):
            raise UserError(
                f"{self._error_prefix('due_at')} {due!r}, not a number of seconds or None."
            )
        return float(due)

    # ---- with ``evaluated_model``, the user's ``model/…`` is not the run's ``model/…``

    def _own(self, state: State) -> State:
        """Returns the state as the user's strategy knows it."""
        if not self._evaluates_another:
            return state
        kept = {key: array for key, array in state.items() if not key.startswith("model/")}
        return _renamed(kept, SENT_STATE, "model/")

    def _stored(self, own: State, evaluated: Tensors) -> State:
        """Returns the run's state, whose model is the evaluated one."""
        model = {f"model/{key}": array for key, array in evaluated.items()}
        return model | _renamed(own, "model/", SENT_STATE)

    def _version(self, own: State) -> State:
        return self._stored(own, self._evaluated_model(own)) if self._evaluates_another else own

    def _changed(self, verb: str, state: State, *arguments: Any, now: float | None = None) -> State:
        """Returns the state after a method that makes no new version."""
        before = self._own(state)
        own = self._completed(self._state(verb, self._visible(before), *arguments, now=now), before)
        return self._stored(own, model_of(state)) if self._evaluates_another else own

    # ---- calls

    def _visible(self, arrays: Tensors) -> Tensors:
        if given := non_trainable.given_in(arrays):
            arrays = {key: array for key, array in arrays.items() if key not in given}
        return arrays if self._sees_all else non_trainable.without_hidden(arrays)

    def _completed(self, own: State, before: State) -> State:
        if not self._sees_all:
            return non_trainable.restore_hidden(own, before)
        if non_trainable.given_in(before):  # in the model's order
            return with_model(model_of(before)) | own
        return own

    def _state(self, verb: str, given: State, *arguments: Any, now: float | None = None) -> State:
        """Returns the state that a method of the user's strategy returns."""
        time = {"now": now} if verb in self._with_now else {}
        model = model_of(given)
        return self._checked(verb, self._call(verb, given, *arguments, **time), model)

    def _read(self, verb: str, own: State, *arguments: Any) -> Any:
        """Returns the result of a method that a replay does not call, and that therefore must not
        change the state. Raises: UserError if it does.
        """
        views = {key: _read_only(array) for key, array in self._visible(own).items()}
        given = dict(views)
        remedy = "only accept() and step() may change the state. Make the change there"
        try:
            result = self._call(verb, given, *arguments)
        except UserError as error:
            if isinstance(error.__cause__, ValueError) and "read-only" in str(error.__cause__):
                text = f"{error}, because {remedy}, or in a copy."
                raise UserError(text) from error.__cause__
            raise
        for key in views | given:
            if given.get(key) is not views.get(key):
                raise UserError(f"{self._name_of(verb)} has changed {key}, but {remedy}.")
        return result

    def _checked(self, verb: str, state: object, model: Tensors) -> State:
        """Returns the state. Raises: UserError if it is invalid, or does not fit the model."""
        said = self._error_prefix(verb)
        if not isinstance(state, dict):
            raise UserError(f"{said} {type(state).__name__}, not a dict of arrays")
        for key, array in list(state.items()):
            if not isinstance(key, str) or not NAME.fullmatch(key):
                raise UserError(
                    f"{said} the key {key!r}: begin the key with server/ or buffer/, and use small "
                    "letters"
                )
            # Arithmetic with arrays that have no dimensions returns a NumPy scalar.
            if isinstance(array, np.generic):
                array = state[key] = np.asarray(array)
            if not isinstance(array, np.ndarray) or array.dtype.name not in DTYPES:
                remedy = (
                    "Store a number as an array, such as np.array(0)."
                    if isinstance(array, Real)
                    else "Store each NumPy array under a key of its own."
                )
                raise UserError(f"{said} {key}, which is not an array of numbers. {remedy}")
        if wrong := spec_mismatch(spec(model_of(state)), spec(model)):
            raise UserError(f"{said} a state that does not fit the model: model/{wrong}")
        return cast(State, state)

    def _error_prefix(self, verb: str) -> str:
        """Returns the beginning of an error about a method's result."""
        return f"{self._name_of(verb)} returned"

    def _name_of(self, verb: str) -> str:
        return f"{type(self.strategy).__name__}.{verb} in {self._file}"

    def _call(self, verb: str, *arguments: Any, **named: Any) -> Any:
        method = getattr(self.strategy, verb)
        return call_plugin("strategy", self.strategy, lambda: method(*arguments, **named))


def _read_only(array: Array) -> Array:
    view = array.view()
    view.flags.writeable = False
    return view


def _renamed(state: State, old: str, new: str) -> State:
    """Returns the state with another prefix for some keys."""
    return {new + k.removeprefix(old) if k.startswith(old) else k: a for k, a in state.items()}


def _weights(given: object, model: Tensors, said: str) -> Tensors:
    """Returns copies of these weights, in the model's dtypes."""
    weights = checked_extras(given, said, may_replace_weights=True)
    for name, array in weights.items():
        if name not in model:
            raise UserError(
                f"{said} the weight {name}, which the model does not have. The model's names are "
                f"like {next(iter(model))}."
            )
        if array.shape != model[name].shape:
            raise UserError(
                f"{said} {name} with the shape {array.shape}, but the model has "
                f"{model[name].shape}."
            )
    weights = {key: array.astype(model[key].dtype, copy=False) for key, array in weights.items()}
    if wrong := first_non_finite(weights):
        raise UserError(f"{said} NaN or infinity in {wrong}.")
    return weights


def _work(number: object, said: str) -> int | None:
    """Returns a number of steps or epochs."""
    if number is None:
        return None
    if not isinstance(number, Integral) or not 1 <= int(number) <= MAX_WORK:
        raise UserError(f"{said} = {number}, but this must be an int of 1 or more.")
    return int(number)


def _defines(made: type, verb: str) -> bool:
    """Returns whether a class defines this method itself, instead of inheriting it from
    ``Strategy``.
    """
    found = getattr(made, verb, None)
    return callable(found) and found is not getattr(Strategy, verb)
