"""Compares programs on machines that differ and fail; prints the tables of README.md. Needs root.

[FLEET=sites] python benchmarks/fleet/measure.py [--only flower …] [--scenarios killed …]
"""

import argparse
import math
import os
import signal
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from itertools import product
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "links"))

import workload
from contenders import CONTENDERS
from race import Result, race
from scenarios import LIMIT_S, PLACES, SCENARIOS, WIDTHS
from tables import print_head, print_row

from fluffle.worker.datasets import fetch

COLUMNS = ("seconds", "time, as a ratio", "MB", "updates lost", "machines train", "load")
#: A program's run, and that of Fluffle's default beside it.
Pair = tuple[Result, Result]


def cells(pairs: Sequence[Pair]) -> list[str]:
    """Sums up a program's runs."""
    results = [one for one, _ in pairs]
    ratios = [one.seconds / default.seconds for one, default in pairs]
    return [
        _median([one.seconds for one in results], 0).replace("inf", f"over {LIMIT_S}"),
        _median(ratios, 2) if all(0 < ratio < math.inf for ratio in ratios) else "",
        f"{statistics.median(one.size for one in results) / 1e6:.0f}",
        f"{sum(one.lost for one in results)} of {sum(one.trainings for one in results)}",
        f"{statistics.median(one.busy for one in results):.2f}",
        f"{max(one.load for one in results):.1f}",
    ]


def _median(values: Sequence[float], digits: int) -> str:
    median, least, most = (f"{of(values):.{digits}f}" for of in (statistics.median, min, max))
    return f"{median} ({least} to {most})" if least != most else median


def measure(
    groups: list[list[str]], scenario: str, seeds: list[int], parent: Path
) -> dict[str, list[Pair]]:
    """Prints each run. The programs of a group run at once, and the default is its first."""
    print_head(scenario, *COLUMNS, "seed")
    found = defaultdict(list)
    for seed, group in product(seeds, groups):
        folder = parent / f"{scenario}-{seed}-{group[-1]}"
        folder.mkdir(parents=True)
        workload.write_data(fetch("fashion-mnist"), folder, seed, sites=len(PLACES), widths=WIDTHS)
        results = race({name: CONTENDERS[name] for name in group}, scenario, seed, folder)
        for name, result in zip(group, results, strict=True):
            title = CONTENDERS[name].title
            found[title].append((result, results[0]))
            print_row(title, *cells(found[title][-1:]), seed)
    print_head(f"{scenario}: median (range)", *COLUMNS)
    for title, pairs in found.items():
        print_row(title, *cells(pairs))
    return found


def parse(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=CONTENDERS, default=[*CONTENDERS])
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=SCENARIOS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], help="such as 0 1 2")
    parser.add_argument("--beside", type=int, default=2, help="programs beside each default")
    parser.add_argument("--folder", type=Path, help="a new folder that keeps the runs and logs")
    return parser.parse_args(words)


def main() -> None:
    told = parse(sys.argv[1:])
    if os.geteuid():
        sys.exit("network namespaces need root: use sudo")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    others = [name for name in told.only if name != "default"]
    starts = range(0, max(1, len(others)), told.beside)
    groups = [["default", *others[start : start + told.beside]] for start in starts]
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(told.folder or temporary).resolve()
        found = [measure(groups, scenario, told.seeds, folder) for scenario in told.scenarios]
    print_head("seconds", *told.scenarios)
    for title in found[0]:
        print_row(title, *(cells(of_scenario[title])[0] for of_scenario in found))


if __name__ == "__main__":
    main()
