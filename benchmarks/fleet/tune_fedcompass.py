"""Chooses the settings of FedCompass as tune.py does, with APPFL's scheduler and aggregator.

python benchmarks/fleet/tune_fedcompass.py
"""

# ruff: noqa: E402

import gc
import sys
import time
from concurrent.futures import Future
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "links"))

from contenders import CONTENDERS

# This script needs both Fluffle, for the data, and APPFL, which has an environment of its own.
sys.path[:0] = map(str, CONTENDERS["fedcompass"].python().parents[1].glob("lib/*/site-packages"))

import workload
from checkpoint import Checkpoint
from fedcompass import arrays, difference, new_scheduler, turn_s
from scenarios import PLACES, share_of
from settings import Compass
from tune import Versions, data_folders, print_grid

#: The values of each field of Compass. Each grid looks around the best of those before it.
GRIDS = (
    ((15, 25, 50), (3,), (0.9, 1.4, 2), (0.5,), (1.2,)),
    ((20,), (2, 8), (1.4, 1.8), (0, 0.5), (1.5,)),
    ((10,), (2,), (2, 2.8), (0.5,), (1.5,)),
    ((15, 20, 30), (1,), (1.6, 2), (0,), (1.5,)),
    ((30, 40), (1,), (1.3,), (0,), (1.5,)),
    ((40,), (1,), (1.6,), (0,), (1.5,)),
    ((30,), (1,), (1.6,), (0.5,), (1.5,)),
)


def fedcompass(*values: float) -> Versions:
    settings, first = Compass(*values), workload.first_weights()
    scheduler = new_scheduler(settings, Checkpoint(0, first))
    # For each machine that trains: its arrival, its model, its steps, its turn and its version.
    busy = {
        place: (turn_s(place, settings.most_steps, first), first, settings.most_steps, 0, 0)
        for place in range(len(PLACES))
    }
    waiting = {}
    while True:
        version = scheduler.global_timestamp
        groups = scheduler.arrival_group
        ends = [(groups[one]["latest_arrival_time"], False, one) for one in scheduler.group_buffer]
        now, is_arrival, which = min(ends + [(busy[place][0], True, place) for place in busy])
        if is_arrival:
            _, base, steps, turn, its_version = busy.pop(which)
            trained, _ = workload.train(base, share_of(which, turn), its_version, 0, steps)
        # The scheduler counts its time from here, and its timers must not run in real time.
        scheduler.start_time = time.time() - now
        if is_arrival:
            waiting[which] = scheduler.schedule(which, difference(base, trained))
        else:
            scheduler._group_aggregation(which)
        scheduler.clean_up()
        for place, answer in [*waiting.items()]:
            if not isinstance(answer, Future) or answer.done():
                base = arrays((answer.result() if isinstance(answer, Future) else answer)[0])
                known = scheduler.client_info[place]
                arrival = now + turn_s(place, known["local_steps"], base)
                busy[place] = arrival, base, known["local_steps"], known["goa"], known["timestamp"]
                del waiting[place]
        if scheduler.global_timestamp > version:
            yield now, arrays(scheduler.aggregator.get_parameters())


def main() -> None:
    gc.freeze()
    with data_folders() as folders:
        for grid in GRIDS:
            print_grid(fedcompass, folders, **Compass(*grid)._asdict())


if __name__ == "__main__":
    main()
