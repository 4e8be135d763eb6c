"""Decides whether TensorFlow uses the kernels of oneDNN in this process.

With them, convolutions are about twice as fast on a processor with AVX2, but TensorFlow turns them
on only for newer processors. They round differently, so a run keeps the setting with which it
began. TensorFlow reads its variable once, while it is imported.

A *setting* is True, False, or None for what TensorFlow does without Fluffle.
"""

import logging
import os
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from fluffle.worker.engines.tensorflow.internals import uses_onednn

_log = logging.getLogger(__name__)

VARIABLE = "TF_ENABLE_ONEDNN_OPTS"
#: TensorFlow ignores other values.
_VALUES = {"1": True, "true": True, "0": False, "false": False}
#: With one of these instructions, TensorFlow turns oneDNN on by itself (``core/util/port.cc``).
_ON_BY_DEFAULT = {"avx512_vnni", "avx512_bf16", "avx_vnni", "amx_tile", "amx_int8", "amx_bf16"}


@dataclass
class _Process:
    """What decides the setting of this process."""

    #: Whether its run has begun, and that run's setting.
    has_begun: bool = False
    of_run: bool | None = None
    #: The setting for new runs, if another process has chosen it.
    of_new_runs: bool | None = None
    #: The value that Fluffle has given the variable, and the user's value before that.
    ours: str | None = None
    users: str | None = None


_process = _Process()


def expect_new_run() -> None:
    """The next run of this process may choose its setting."""
    _process.has_begun = False


def keep(setting: bool | None) -> None:
    """The next run of this process has begun with this setting."""
    _process.has_begun = True
    _process.of_run = setting
    resolve_setting()


def set_default(setting: bool | None) -> None:
    """Let new runs begin with this setting. None: they choose it."""
    _process.of_new_runs = setting


def before_import() -> None:
    """Call this just before TensorFlow is imported, when the user's code has set its variables."""
    _set_variable(_preferred_setting())


def resolve_setting() -> bool | None:
    """Returns the setting that this process has or will have. Processes that start from now on
    inherit it.
    """
    setting = _preferred_setting() if imported_with() is None else imported_with()
    _set_variable(setting)
    return setting


def imported_with() -> bool | None:
    """Returns whether TensorFlow uses oneDNN. None if it is not imported, or cannot use it."""
    is_decided = sys.platform == "linux" and sys.modules.get("tensorflow") is not None
    return uses_onednn() if is_decided else None


def of_run() -> bool | None:
    """Returns the setting that the run stores. Warns if a run that has begun cannot have it, or
    if the user asks for another. Call this when the task's code is loaded.
    """
    if not _process.has_begun:
        keep(resolve_setting())
        return _process.of_run
    began = _resolve_default(_preferred_setting())
    if conflicts_with(_preferred_setting()):
        _log.warning(
            f"This run began with oneDNN {_word(began)}, but this process has already imported "
            f"TensorFlow with oneDNN {_word(not began)}. The last digits of further results may "
            f"differ. To avoid this, start Python with {VARIABLE}={int(bool(began))}."
        )
    elif _users_setting() not in (None, began):
        _log.warning(
            f"{VARIABLE}={users_value()} has no effect, because this run began with oneDNN "
            f"{_word(began)}."
        )
    resolve_setting()
    return _process.of_run


def conflicts_with(setting: bool | None) -> bool:
    """Returns whether TensorFlow is already imported with another setting."""
    return {imported_with(), _resolve_default(setting)} == {True, False}


def for_workers() -> dict[str, str]:
    """Returns the variables that give the command ``fluffle worker`` this process's setting."""
    setting = _resolve_default(resolve_setting())
    return {} if setting is None else {VARIABLE: str(int(setting))}


def users_value() -> str | None:
    """Returns the variable as the user has set it."""
    value = os.environ.get(VARIABLE)
    return _process.users if value == _process.ours else value


def mark_as_user_set() -> None:
    """The variable's present value is the user's, even if Fluffle has chosen the same before."""
    _process.ours = _process.users = os.environ.get(VARIABLE)


def is_faster() -> bool:
    """Returns whether oneDNN is known to be faster on this machine."""
    return "avx2" in _instructions()


def _preferred_setting() -> bool | None:
    if _process.has_begun:
        return _users_setting() if _process.of_run is None else _process.of_run
    if _process.of_new_runs is not None:
        return _process.of_new_runs
    if users_value() is not None:
        return _users_setting()
    return True if is_faster() else None


def _users_setting() -> bool | None:
    return _VALUES.get((users_value() or "").lower())


def _set_variable(setting: bool | None) -> None:
    _process.users = users_value()
    _process.ours = _process.users if setting is None else str(int(setting))
    if _process.ours is None:
        os.environ.pop(VARIABLE, None)
    else:
        os.environ[VARIABLE] = _process.ours


def _resolve_default(setting: bool | None) -> bool | None:
    """Replace None by TensorFlow's default, where it is known."""
    if setting is None and _instructions():
        return not _ON_BY_DEFAULT.isdisjoint(_instructions())
    return setting


def _word(is_on: bool | None) -> str:
    return "on" if is_on else "off"


@cache
def _instructions() -> frozenset[str]:
    """Returns the instruction sets of an x86 processor under Linux. Empty on other machines."""
    try:
        lines = Path("/proc/cpuinfo").read_text(errors="replace").splitlines()
    except OSError:
        return frozenset()
    return frozenset(next((line.split() for line in lines if line.startswith("flags")), ()))
