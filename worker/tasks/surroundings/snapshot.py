"""Hashes all values that the user's classes read.

An unchanged script must get the same hashes at each start. So three kinds of values are left out:
times, the name of the device, and *state*, which is whatever a run has changed itself, such as a
list of observations. First weights that may be random are marked as a ``Draw``.
"""

import hashlib
import os
import re
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache, cached_property
from pathlib import Path, PurePath

import numpy as np
from numpy.typing import NDArray

from fluffle.base.syntax import safe_parsing
from fluffle.base.user_frames import OWN_MODULE
from fluffle.plugins.captured_globals import (
    Captured,
    Walk,
    hash_of,
    is_constant,
    is_users,
    variable,
)
from fluffle.plugins.code_files import files_of_modules
from fluffle.plugins.function_uses import uses_in
from fluffle.plugins.normalised_code import normalise_code
from fluffle.schemas.metadata.surroundings import DATA_MARK, Draw, Surroundings, joined
from fluffle.worker.data.fingerprints import bytes_of, sample_of
from fluffle.worker.tasks.surroundings.environment import environment_variables
from fluffle.worker.tasks.surroundings.libraries import TorchValues, Weight, parts_of
from fluffle.worker.tasks.surroundings.script_text import ScriptFacts, facts_of_script
from fluffle.worker.tasks.task import Task

#: A task's metrics only measure the model, and a finished run says which of them it lacks.
_METRICS = re.compile(r"\w*Task\.metrics\b")
_DEVICE = re.compile(r"(cpu|cuda|mps)(:\d+)?")
#: A time in a script's variable is at most so many seconds old.
_RECENT_S = 7 * 86400
#: By ``perf_counter``, the script has begun after this time.
_COUNTS_FROM = max(time.monotonic() - 600, 10)
#: The methods that make the first weights.
_MAKERS = ("weights", "model", "make_model")
#: For each name of state, the ``root`` that the last run has left. A new object is no state.
_state: dict[str, set[int]] = {}
#: The hashes of the drawn weights that this process has seen.
_drawn_here: set[str] = set()


class Snapshot:
    """The values that some classes read at one moment."""

    def __init__(self, kinds: Sequence[type], task: Task | None) -> None:
        """task: the object of one of these classes. The arrays that it keeps count, too."""
        self._kinds = kinds
        self._task = task
        self._hashes: dict[str, list[str]] = defaultdict(list)
        self._roots: dict[str, set[int]] = defaultdict(set)
        self._arrays: list[Captured] = []
        walk = Walk(parts_of, without_outputs=True)
        for kind in kinds:
            # The settings of a file are in its text.
            is_in_file = kind.__module__.startswith(OWN_MODULE)
            for one in walk.leaves([variable(kind.__name__, kind), *_options_of(kind)]):
                self._add(one, is_setting=one.is_named and not is_in_file)
        for one in walk.leaves(_kept_by(task, walk.assigned)):
            if not is_constant(one.value):  # they may follow from the run, as its folder does
                self._add(one, is_setting=False)
        for one in _set_in_imports(walk):
            self._add(one, is_setting=False)
        #: The modules that functions import while they run. Importing them here would execute them.
        self._files = files_of_modules(walk.imports)
        for content in self._files.values():
            with suppress(SyntaxError, ValueError), safe_parsing():
                walk.environment |= uses_in(compile(content, "", "exec")).environment
        for one in environment_variables(walk.environment):
            self._hashes[one.name].append(hash_of(None if _is_of_machine(one.value) else one.value))
            self._roots[one.name].add(one.root)

    def again(self) -> Snapshot:
        """Returns the present values. All that differ have been changed by the run."""
        now = Snapshot(self._kinds, self._task)
        for name, roots in now._roots.items():
            is_read_late = name.startswith("self.") and name not in self._hashes
            if now._hashes[name] != self._hashes.get(name) and not is_read_late:
                _state[name] = roots
        return now

    def surroundings(self) -> Surroundings:
        """Returns what a run stores and compares."""
        state = {name for name, roots in self._roots.items() if _state.get(name) == roots}
        hashes = {name: found for name, found in sorted(self._hashes.items()) if name not in state}
        for name, content in self._files.items():
            hashes[f"the file {name}"] = [DATA_MARK + hash_of(normalise_code(content))]
        draws = {name: one for name, one in self._draws() if name in hashes}
        has_state = any(one.name in state for one in self._arrays)
        may_vary = bool(draws) or has_state or self._script.draws_unseeded
        _drawn_here.update(joined(hashes[name]) for name in draws)
        return Surroundings(hashes, draws, frozenset(_drawn_here), not may_vary)

    def _add(self, one: Captured, is_setting: bool) -> None:
        name, value = one.name, one.value
        if _METRICS.match(name):
            return
        if type(value) is tuple and not is_setting:  # such as an image's path with its label
            value = tuple(part for part in value if not (type(part) is str and os.path.isabs(part)))
        if isinstance(value, PurePath) or (isinstance(value, str) and os.path.isabs(value)):
            if os.path.isabs(value) and not is_setting:  # a project and its data may be moved
                return
            name, value = f"the path {name}", self._relative(Path(value))
        if isinstance(value, np.ndarray | Weight | TorchValues):
            array = (
                sample_of(np.atleast_1d(value)) if isinstance(value, np.ndarray) else value.values
            )
            digest = hashlib.sha256(bytes_of(array)).hexdigest()
            found = DATA_MARK + hash_of((digest, array.shape))
            self._arrays.append(one)
        elif is_constant(value) and not _is_of_machine(value):
            found = hash_of(value) if is_setting else DATA_MARK + hash_of(value)
        else:
            return
        self._hashes[name].append(found)
        self._roots[name].add(one.root)

    def _relative(self, path: Path) -> str:
        """A path in the script's folder, or beside it, moves with the script."""
        file = getattr(sys.modules.get(self._kinds[0].__module__), "__file__", None)
        folder = Path(file).absolute().parent if file else Path.cwd()
        is_near = path.is_absolute() and path.is_relative_to(folder.parent)
        return os.path.relpath(path, folder) if is_near else str(path)

    @cached_property
    def _script(self) -> ScriptFacts:
        return facts_of_script(["__main__", *(kind.__module__ for kind in self._kinds)])

    def _draws(self) -> Iterator[tuple[str, Draw]]:
        by_name: dict[str, list[Draw]] = defaultdict(list)
        words = cache(self._words_of_makers)
        for one in self._arrays:
            value = one.value
            if not isinstance(value, Weight):
                if words().isdisjoint(re.findall(r"\w+", one.name.removeprefix("self."))):
                    continue
                value = value.as_weight if isinstance(value, TorchValues) else value
            with suppress(Exception):  # such as weights of another dtype
                by_name[one.name] += filter(None, [self._draw_of(value, one.value is value)])
        for name, draws in by_name.items():
            if draws:
                size = sum(one.size for one in draws)
                scale = np.sqrt(sum(one.size * one.scale**2 for one in draws) / size)
                yield name, Draw(seed=draws[0].seed, size=size, scale=float(f"{scale:.4g}"))

    def _draw_of(self, value: object, is_in_model: bool) -> Draw | None:
        """Returns None if chance cannot have made this weight or array."""
        array = np.asarray(value.values if isinstance(value, Weight) else value)
        if array.dtype.kind != "f" or not np.isfinite(array).all():
            return None
        if array.size != 1 and np.ptp(array) == 0:
            return None
        script = self._script
        if isinstance(value, Weight):
            is_set = not is_in_model or (script.sets_weights and not value.is_untouched())
            if not is_set or script.draws_from_torch:
                return _draw(array, value.seed)
        return _draw(array, None) if script.draws_unseeded else None

    def _words_of_makers(self) -> set[str]:
        walk = Walk(lambda one: None)
        makers = (variable(name, getattr(type(self._task), name, None)) for name in _MAKERS)
        for _ in walk.leaves(makers):
            pass
        return walk.words


def _draw(array: NDArray[np.floating], seed: int | None) -> Draw:
    return Draw(seed=seed, size=array.size, scale=np.sqrt(np.mean(np.square(array, dtype=float))))


def _options_of(kind: type) -> Iterator[Captured]:
    """Yields what the class statement of a task has stated, such as a sampler."""
    internals = getattr(kind, "_fluffle", None)
    options = getattr(getattr(internals, "loading", None), "__dict__", {})
    for name, value in (options | {"groups": getattr(internals, "groups", None)}).items():
        if internals is not None:
            yield variable(f"the option {name}", value, is_named=False)


def _set_in_imports(walk: Walk) -> Iterator[Captured]:
    """A script may have set constants in a module that a function imports."""
    for name in sorted(filter(is_users, walk.imports & sys.modules.keys())):
        module = variable(name, sys.modules[name], is_named=False)
        for key in sorted((walk.words - walk.changed) & vars(module.value).keys()):
            if is_constant(value := getattr(module.value, key)) and not key.startswith("__"):
                yield module.part(f".{key} (imported)", value)


def _kept_by(task: Task | None, assigned: set[str]) -> Iterator[Captured]:
    """Yields the attributes that the user's own code has given the task."""
    for name, value in vars(task).copy().items() if task is not None else ():
        member = getattr(type(task), name, None)
        is_cached = isinstance(member, cached_property) and not hasattr(Task, name)
        if (name in assigned or is_cached) and not name.startswith("_fluffle"):
            yield variable(f"self.{name}", value, is_named=False)


def _is_of_machine(value: object) -> bool:
    """Returns whether this names a device, or is a time, as from ``start = time.time()``."""
    if isinstance(value, str):
        return _DEVICE.fullmatch(value) is not None
    if not isinstance(value, float):
        return False
    # ``perf_counter`` may give small numbers, but nobody writes a constant with so many digits.
    is_counted = _COUNTS_FROM < value <= time.monotonic() and value != round(value, 6)
    return is_counted or 0 <= time.time() - value < _RECENT_S
