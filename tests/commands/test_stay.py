"""An aggregator that stays when its run is over, as a StatefulSet wants it."""

import os
import signal
import threading

from fluffle.commands.service import wait_for_signal


def test_who_stays_leaves_when_told_to(said: list[str]) -> None:
    # Given somebody who tells it in a moment
    handler_before = signal.getsignal(signal.SIGTERM)
    timer = threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGTERM))
    timer.start()
    # When its run is over
    wait_for_signal("finished")
    # Then it has waited, said so, and the signal means again what it meant
    timer.join()
    assert said == ["The run is finished. Waiting for SIGTERM or Ctrl-C."]
    assert signal.getsignal(signal.SIGTERM) is handler_before
