"""Tells the user's frames in a traceback from those of Fluffle and of libraries."""

import sys
import sysconfig
import threading
import traceback
from itertools import dropwhile
from types import FrameType

#: The beginning of the name of a module that Fluffle has loaded from a user's file.
OWN_MODULE = "fluffle.plugins.user_code.own_"
#: Of a deeper traceback, only the last frames are shown.
_MAX_FRAMES = 20
_STANDARD_LIBRARY = sysconfig.get_path("stdlib")
_KEPT = "fluffle_own_frames"
_NOT_OWN = ("site-packages", "dist-packages", "<frozen ", "__autograph_generated")


def own_frames(error: BaseException) -> list[str]:
    """Returns a text for each frame of the error's traceback that shows the user's code."""
    if kept := error.__dict__.get(_KEPT):
        return list(kept)
    own = [step for step in traceback.walk_tb(error.__traceback__) if _is_own(step[0])]
    return traceback.StackSummary.extract(iter(own[-_MAX_FRAMES:])).format()


def keep_own_frames(error: BaseException, frames: list[str]) -> None:
    """Give an error from another process the frames that ``own_frames`` has returned there."""
    error.__dict__[_KEPT] = frames


def own_places(thread: int) -> list[list[str]]:
    """Returns the lines of the user's code at which this thread is now, the innermost first.

    If it has none, a library may have called that code in a thread that Python did not start, as
    ``tf.data`` does. Then there is a list for each such thread. No file is read, because a drive
    may be what hangs.
    """
    frames = sys._current_frames()
    if thread != threading.get_ident():
        # This frame would refer to itself, and so keep the arrays of all frames until a collection.
        del frames[threading.get_ident()]
    started = {one.ident for one in threading.enumerate() if not one.name.startswith("Dummy-")}
    stack = [*traceback.walk_stack(frames[thread])] if thread in frames else []
    # The program that has started Fluffle is outermost, and says nothing.
    called = [*dropwhile(lambda step: not _is_fluffle(step[0]), reversed(stack))]
    own = [step for step in reversed(called) if _is_own(step[0])]
    others = [
        [step for step in traceback.walk_stack(frames[other]) if _is_own(step[0])]
        for other in frames.keys() - started
    ]
    return [
        [f"{frame.f_code.co_filename}:{line} ({frame.f_code.co_name})" for frame, line in steps]
        for steps in ([own] if own else filter(None, others))
    ]


def _is_own(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    if file.startswith(_STANDARD_LIBRARY) or any(part in file for part in _NOT_OWN):
        return False
    return not _is_fluffle(frame)


def _is_fluffle(frame: FrameType) -> bool:
    module = str(frame.f_globals.get("__name__"))
    return module.partition(".")[0] == "fluffle" and not module.startswith(OWN_MODULE)
