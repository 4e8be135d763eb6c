"""Hides what TensorFlow's C++ code prints when it starts, except what it says about a GPU."""

import logging
import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

from fluffle.base.logs import WarnOnce
from fluffle.worker.engines.gpu_discovery import gpus

_log = logging.getLogger(__name__)

#: A warning about a GPU, such as: "W0000 00:00:17.5 14 gpu_device.cc:2453] TensorFlow was not …".
_OF_A_GPU = re.compile(r"^(?:W\d{4}|.*: W) .*gpu_device\.cc:\d+\] (?!Cannot dlopen)(.+)$", re.M)
_NOT_LOADED = re.compile(r"Could not load dynamic library '([^']+)'")

#: The libraries that TensorFlow has looked for in vain.
missing_libraries: set[str] = set()
_warn = WarnOnce(_log)


def log_level() -> str:
    """Returns the value for ``TF_CPP_MIN_LOG_LEVEL``: errors, and with a GPU also warnings."""
    return "1" if gpus().visible else "2"


@contextmanager
def quiet_stderr() -> Iterator[None]:
    """Hide the messages that TensorFlow always prints at import and at the first kernel."""
    with tempfile.TemporaryFile() if gpus().visible else open(os.devnull, "r+b") as heard:
        kept = os.dup(2)
        os.dup2(heard.fileno(), 2)
        try:
            yield
        finally:
            os.dup2(kept, 2)
            os.close(kept)
        heard.seek(0)
        _forward_messages(heard.read().decode(errors="replace"))


def _forward_messages(text: str) -> None:
    missing_libraries.update(_NOT_LOADED.findall(text))
    for warning in _OF_A_GPU.findall(text):
        _warn(warning)
