"""The global random generators of Python, NumPy and PyTorch. Dropout, shuffling and new layers draw
from them, and all threads of a process share them.
"""

import ctypes
import random
import secrets
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, NamedTuple, cast

import numpy as np

#: Held while a task uses something that all threads share.
ONE_AT_A_TIME = threading.RLock()
#: Gives a generator the state that it had earlier.
Restore = Callable[[], object]
#: The position of each generator in its numbers.
Positions = dict["_Generator", object]
_OBJECTS = {module.__name__: cast("Any", module.random).__self__ for module in (random, np.random)}


class _Generator(NamedTuple):
    library: str
    #: Seeds the generator, and returns how to undo this.
    seed: Callable[[int], Restore]
    #: Returns a value that changes whenever the generator is used.
    position: Callable[[], object]


@contextmanager
def temporary_seed(seed: int) -> Iterator[None]:
    """Inside this context, the generators start from this seed, and no other task draws from them.
    Afterwards they continue as before, so that the seed decides no later numbers.
    """
    with ONE_AT_A_TIME:
        restores = [generator.seed(seed) for generator in _generators()]
        try:
            yield
        finally:
            for restore in reversed(restores):
                restore()


def seed_globally(seed: int | None) -> None:
    """Seed the generators as a program seeds its own: all with one number, and without an end.
    With None, the seeds come from the operating system.

    The journals of stored Flower runs depend on exactly these numbers.
    """
    seed_frameworks(seed)
    random.seed(seed)
    np.random.seed(seed)


def seed_frameworks(seed: int | None) -> None:
    """As ``seed_globally``, but only Keras and PyTorch, if this process has imported them."""
    if "tensorflow" in sys.modules and (keras := sys.modules.get("keras")):
        restore = save_rng_states()  # Keras also seeds Python and NumPy
        keras.utils.set_random_seed(secrets.randbits(32) if seed is None else seed)
        restore()
    if torch := sys.modules.get("torch"):
        torch.manual_seed(secrets.randbits(64) if seed is None else seed)


def save_rng_states() -> Callable[[], None]:
    """Returns a function that gives the generators their present states back."""
    of_python = random.getstate()
    of_numpy = np.random.get_state()
    torch = sys.modules.get("torch")
    restore_torch = _saved_torch(torch) if torch else None

    def restore() -> None:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        if restore_torch:
            restore_torch()

    return restore


def _saved_torch(torch: Any) -> Callable[[], None]:
    """As ``save_rng_states``, for PyTorch, which has a generator on each device."""
    of_cpu = torch.get_rng_state()
    # To ask earlier would start CUDA, which takes memory on the GPU.
    of_gpus = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else None
    of_mac = torch.mps.get_rng_state() if torch.backends.mps.is_available() else None

    def restore() -> None:
        torch.set_rng_state(of_cpu)
        if of_gpus is None:  # they had only their seed
            torch.cuda.manual_seed_all(torch.initial_seed())
        else:
            torch.cuda.set_rng_state_all(of_gpus)
        if of_mac is not None:
            torch.mps.set_rng_state(of_mac)

    return restore


def rng_positions() -> Positions:
    """Returns where the generators are now, for ``libraries_used_since``."""
    return {generator: generator.position() for generator in _generators()}


def libraries_used_since(before: Positions) -> set[str]:
    """Returns the libraries whose generators have moved. A new generator counts as used."""
    return {one.library for one, now in rng_positions().items() if now != before.get(one)}


def generator_of(library: str) -> object:
    """Returns the object behind a library's functions, such as ``random.uniform``."""
    return _OBJECTS[library]


def library_of(value: object) -> str | None:
    """Reverses ``generator_of``. With ``from random import uniform`` in a script, pickle would send
    a copy of this object to another process, and no seed would reach the copy.
    """
    return next((library for library, one in _OBJECTS.items() if one is value), None)


def has_torch() -> bool:
    """Returns whether PyTorch is imported. Another thread may still be importing it."""
    return hasattr(sys.modules.get("torch"), "mps")


def _generators() -> tuple[_Generator, ...]:
    if not has_torch():
        return _PYTHON, _NUMPY
    torch = sys.modules["torch"]
    return _PYTHON, _NUMPY, *_of_torch(torch, torch.cuda.is_initialized())


def _seed_python(seed: int) -> Restore:
    restore = partial(random.setstate, random.getstate())
    random.seed(seed)
    return restore


#: Bit generators for NumPy that are not in use. To exchange the bit generator is much faster than
#: to copy its state.
_spares: list[Any] = []


def _seed_numpy(seed: int) -> Restore:
    numpy_random: Any = np.random
    usual = numpy_random.get_bit_generator()
    spare = _spares.pop() if _spares else np.random.MT19937()
    numpy_random.set_bit_generator(spare)
    # NumPy and PyTorch have the same algorithm, and must not give the same numbers.
    np.random.seed((seed + 1) % 2**32)

    def restore() -> None:
        numpy_random.set_bit_generator(usual)
        _spares.append(spare)

    return restore


def _numpy_position() -> object:
    bits = cast("Any", np.random).get_bit_generator()
    if type(bits) is not np.random.MT19937:
        return repr(bits.state)
    # ``state`` copies the 624 words and the position one by one, which takes 100 times as long.
    return ctypes.string_at(bits.ctypes.state_address, 4 * (624 + 1))


_PYTHON = _Generator("Python", _seed_python, random.getstate)
_NUMPY = _Generator("NumPy", _seed_numpy, _numpy_position)


@cache
def _of_torch(torch: Any, uses_cuda: bool) -> list[_Generator]:
    """Returns the generators of PyTorch's devices. That of the CPU comes last."""
    found = []
    if uses_cuda:
        found.append(_of_device(torch.cuda, torch.cuda.manual_seed))
    if torch.backends.mps.is_available():
        found.append(_of_device(torch.mps, torch.mps.manual_seed))
    kinds = (getattr(torch, name, None) for name in ("cuda", "xpu", "accelerator"))
    has_gpu = any(kind is not None and kind.is_available() for kind in kinds)
    # ``torch.manual_seed`` also seeds the GPUs that start later. But it is slow.
    seed = torch.manual_seed if has_gpu else torch.default_generator.manual_seed
    return [*found, _of_device(torch, seed)]


def _of_device(module: Any, set_seed: Callable[[int], object]) -> _Generator:
    """module: ``torch``, or its module for a kind of device."""

    def seed(value: int) -> Restore:
        restore = partial(module.set_rng_state, module.get_rng_state())
        set_seed(value)
        return restore

    return _Generator("PyTorch", seed, lambda: module.get_rng_state().numpy().tobytes())
