"""A year of an endless run on the real aggregator and ledger, under a scripted clock.

Twelve sites get ten rows each hour, whose slopes turn once in the year. One site sends nonsense
for two days of each month. In the first half of the time, the aggregator is killed every ten days.
In the second half, it stays, so that a leak of memory would show.

    PYTHONPATH=. python benchmarks/endless/year.py [DAYS]
"""

import gc
import logging
import math
import resource
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from fluffle.aggregator.verify import verify
from tests.aggregator.growing_sites import SLOPES, GrowingSites


def live(folder: Path, days: int) -> None:
    """Print a line for each month."""
    run = GrowingSites(folder, 12, noise=0.3)
    run.shares = True
    run.broker._max_rejected_bytes = 0  # the broker's memory is not the aggregator's
    worst = 0.0
    print("day  versions  ledger rows  folder MB  files  peak memory MB  objects  worst error")
    for hour in range(1, 24 * days + 1):
        day = hour // 24
        is_broken = 10 <= day % 30 < 12
        run.shops["shop-0"].fault = lambda fields, is_broken=is_broken: fields.update(
            {"delta": 1e6 * SLOPES} if is_broken else {}
        )
        run.wait(3600 - run.now % 3600)
        for name in run.shops:
            run.append(name, 10, SLOPES * math.cos(2 * math.pi * hour / (24 * 365)))
        if hour % 240 == 100 and 2 * day < days:
            run.restart()
        run.learn()
        assert run.rests
        worst = max(worst, run.excess())
        if hour % 720 == 0 or hour == 24 * days:
            with closing(run.ledger()) as ledger:
                assert verify(ledger) == []
                tables = ledger.query("SELECT name FROM sqlite_master WHERE type = 'table'")
                rows = sum(ledger.count(name) for (name,) in tables)
            sizes = [path.stat().st_size for path in folder.rglob("*") if path.is_file()]
            gc.collect()
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1000
            print(
                f"{day:3} {run.coordinator.version:9} {rows:12} {sum(sizes) / 1e6:10.1f} "
                f"{len(sizes):6} {peak:15.0f} {len(gc.get_objects()):8} {worst:12.3f}",
                flush=True,
            )


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    with TemporaryDirectory() as place:
        live(Path(place), int(sys.argv[1]) if sys.argv[1:] else 365)
