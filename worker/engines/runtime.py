"""Sets up an engine for a process, so that it logs little and uses one core per training."""

import contextlib
import ctypes
import importlib
import importlib.util
import logging
import os
import sys
import threading
from collections.abc import Callable, Sequence
from functools import partial
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

from fluffle.base.cores import cores
from fluffle.base.imports import gc_disabled
from fluffle.base.sizes import MIB
from fluffle.plugins.registry import FOLDER
from fluffle.schemas import UserError
from fluffle.worker.engines import onednn
from fluffle.worker.engines.device_choice import say_device
from fluffle.worker.engines.installed import NotInstalled
from fluffle.worker.engines.interface import ENGINE
from fluffle.worker.engines.registry import DEFAULT, ENGINES, expected_engine
from fluffle.worker.engines.tensorflow_log_filter import log_level, quiet_stderr
from fluffle.worker.keras_internals import hide_tensorflow

#: The numbers of two ``mallopt`` parameters: the free memory to keep, and the smallest block with
#: its own mapping.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_KEPT_BYTES = 64 * MIB

_log = logging.getLogger(__name__)

_LOCK = threading.Lock()
_configured = False


def configure(slots: int, engine: str | None = None) -> None:
    """Prepare the engine, before other code uses it.

    slots: the number of trainer threads. engine: the name of an engine. Default: the value of
    ``FLUFFLE_ENGINE``, or else tensorflow. PyTorch needs no preparation, and leaves the default to
    Keras.

    The engine is set up when it is first imported. A process that does not need the engine never
    imports it. Each operation uses only one thread, so each training needs one core. With two
    threads, the bytes of a CNN would change, and would depend on the machine's number of cores.
    Only the first call of this function has an effect.

    Keras uses this engine with its default settings. ``KERAS_BACKEND`` and
    ``~/.keras/keras.json`` have no effect, so that one plan yields the same model everywhere. A
    task that needs another dtype must set it itself.

    If a script has built its model first, TensorFlow is already in use and keeps its settings. The
    last digits of results may then differ between machines. This is the usual order in a script,
    so only the debug log says it.

    Raises: UserError if Keras is in use with another backend.
    """
    global _configured
    with _LOCK:
        if _configured:
            return
        engine = engine or os.environ.get(ENGINE) or DEFAULT.name
        if engine not in ENGINES:
            raise UserError(f"{ENGINE}={engine} must be {' or '.join(ENGINES)}")
        if not ENGINES[engine].uses_keras:
            engine = DEFAULT.name
        os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", log_level())
        os.environ["KERAS_BACKEND"] = engine
        os.environ["KERAS_NNX_ENABLED"] = "0"  # keras.json could turn NNX variables on
        ENGINES[engine].configure()
        _keep_freed_memory()
        pin = partial(_pin_keras, engine)
        for name, set_up in (("tensorflow", partial(_set_up, slots)), ("keras", pin)):
            if name in sys.modules:
                set_up()
            else:
                sys.meta_path.insert(0, _OnImport(name, set_up))
        _configured = True


def import_ahead() -> None:
    """Import TensorFlow now, which takes seconds, so that the first turn does not wait for it.

    Does nothing if the process might run a task that needs no Keras. If TensorFlow is missing, the
    first code that needs TensorFlow reports the problem.
    """
    if not os.environ.get(FOLDER):
        with contextlib.suppress(ImportError):
            importlib.import_module("keras")


def import_keras_ahead(task: str | None, has_room: bool = True) -> None:
    """If the task needs Keras or PyTorch, import it before the first model arrives. Log the device.

    has_room: if False, Keras waits until a turn needs it.

    Raises: UserError if a GPU is required, and there is none.
    """
    engine = expected_engine(task)
    if engine.uses_keras:
        if has_room:
            import_ahead()
        engine = ENGINES[engine_in_use() or DEFAULT.name]
    say_device(engine)


def _set_up(slots: int) -> None:
    import tensorflow as tf

    with quiet_stderr():
        try:
            tf.config.threading.set_intra_op_parallelism_threads(1)
            tf.config.threading.set_inter_op_parallelism_threads(max(slots, cores()))
            for gpu in tf.config.list_physical_devices("GPU"):
                # By default the first process on a GPU takes all of its memory.
                tf.config.experimental.set_memory_growth(gpu, True)
        except RuntimeError:  # TensorFlow already runs, and rejects settings
            if tf.config.threading.get_intra_op_parallelism_threads() != 1:
                _log.debug(
                    "Other code in this process used TensorFlow before the run, with several "
                    "threads for each operation. Several threads may change the last digits of the "
                    "results. To avoid this, call tf.config.threading."
                    "set_intra_op_parallelism_threads(1) before you build a model."
                )
        tf.zeros([])
        if onednn.imported_with():
            # Once in a process, TensorFlow prints an error if oneDNN lacks a dtype, although it
            # then uses its own kernel. Let this happen now, unseen.
            with tf.device("CPU"):
                tf.transpose(tf.ones([2, 2], tf.int32))


def _pin_keras(engine: str) -> None:
    import keras

    if keras.config.backend() != engine:
        raise UserError(
            f"this process uses Keras with the backend {keras.config.backend()}, but clients "
            f"train on {engine}. Set KERAS_BACKEND={engine} before you import keras."
        )
    if engine != "tensorflow":
        hide_tensorflow()
    # If the policy differs from floatx, the user has set one.
    if keras.config.dtype_policy().name == keras.config.floatx():
        keras.config.set_dtype_policy("float32")
    keras.config.set_floatx("float32")
    keras.config.set_epsilon(1e-7)
    keras.config.set_image_data_format("channels_last")


class _OnImport(MetaPathFinder):
    """Sets up a module when any code imports it.

    Before TensorFlow imports Keras, it checks where Keras is installed. This check does not set up
    Keras, but the import does.
    """

    def __init__(self, name: str, set_up: Callable[[], None]) -> None:
        self._name = name
        self._set_up = set_up

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self._name:
            return None
        others = [finder for finder in sys.meta_path if finder is not self]
        found = (finder.find_spec(name, path, target) for finder in others)
        spec = next((one for one in found if one is not None), None)
        if spec is None:
            if sys._getframe(2).f_globals["__name__"] == "importlib.util":
                return None  # no import: a package such as datasets asks what is installed
            raise NotInstalled(name)
        if spec.loader is not None:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                if name == "tensorflow":
                    onednn.before_import()
                with quiet_stderr(), gc_disabled():
                    execute(module)
                if self in sys.meta_path:
                    sys.meta_path.remove(self)
                    self._set_up()

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


def _keep_freed_memory() -> None:
    """Make glibc reuse a model's memory for the next model, instead of requesting new memory from
    the system.

    Every update consists of a few arrays of the model's size. New memory pages for each update
    would cost a tenth of a small client's training time. The process's peak memory stays the same.
    """
    with contextlib.suppress(OSError, AttributeError):  # the C library is not glibc
        mallopt = ctypes.CDLL("libc.so.6").mallopt
        mallopt(_M_MMAP_THRESHOLD, _KEPT_BYTES)
        mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)


def engine_in_use() -> str | None:
    """Returns the engine that this process already uses, or None."""
    if _configured:
        return os.environ.get("KERAS_BACKEND")
    keras = sys.modules.get("keras")
    return None if keras is None else str(keras.config.backend())
