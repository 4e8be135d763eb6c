"""Measures the time and traffic of users' models: adapters, kinds of Keras models, and methods.

    python benchmarks/models/measure.py                    # all tables, one after the other
    python benchmarks/models/measure.py lora methods       # only these tables
    python benchmarks/models/measure.py lora --search      # the settings that were tried

README.md has the results.
"""

import argparse
import os
import sys
import time
from pathlib import Path

FOLDER = Path(__file__).parent
sys.path[:0] = [str(FOLDER), str(FOLDER.parent)]
#: The runs of the table ``methods`` find their task in this folder.
os.environ["FLUFFLE_TASK"] = str(FOLDER)

PARTS = ("lora", "speed", "methods")
#: The tables whose settings a search has chosen.
SEARCHED = ("lora", "methods")


def measure(part: str, options: argparse.Namespace) -> None:
    """Print one table, or the settings that a search tries for it."""
    if part == "lora":
        import lora

        lora.search() if options.search else lora.measure(options.seeds)
    elif part == "speed":
        import speed
        import zoo

        speed.measure(options.models or zoo.KINDS, options.rounds)
    else:
        import methods

        if options.search:
            methods.search(options.processes)
        else:
            methods.table(options.seeds, options.processes, FOLDER / "results.json")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help=f"of {', '.join(PARTS)}; default: all")
    parser.add_argument(
        "--search", action="store_true", help="for lora and methods: try the settings"
    )
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument(
        "--rounds",
        type=int,
        default=5,
        help="for speed: the number of updates with fit and with the trainer",
    )
    parser.add_argument("--models", nargs="*", help="for speed: only these models")
    parser.add_argument(
        "--processes",
        type=int,
        default=os.cpu_count() or 1,
        help="for methods: the number of processes",
    )
    options = parser.parse_args()
    parts = options.parts or [p for p in PARTS if p in SEARCHED or not options.search]
    if unknown := set(parts) - set(SEARCHED if options.search else PARTS):
        parser.error(f"there is no {', '.join(unknown)}")
    for part in parts:
        started = time.perf_counter()
        print(f"\n{part}\n", flush=True)
        measure(part, options)
        print(f"\n{(time.perf_counter() - started) / 60:.1f} minutes", flush=True)


if __name__ == "__main__":
    from fluffle.worker.engines.runtime import configure

    configure(1)
    main()
