"""Simulated clients per second: Fluffle's engines, pfl-research and a plain loop of PyTorch.

    python benchmarks/gpu/race.py [--workloads small cnn] [--kinds equal default]
        [--programs jax torch pfl:1 pfl:4] [--torch PYTHON] [--pfl PYTHON]

``pfl:4`` runs pfl-research in four processes. Each run has a process of its own, and uses a GPU if
its framework finds one. The command fails if a run fails, or if its model has learned nothing.
"""

import argparse
import json
import subprocess
import sys
import time
from itertools import product
from pathlib import Path

from workloads import WORKLOADS, Workload

PROGRAMS = Path(__file__).with_name("programs.py")
#: The first rounds compile, and start processes.
WARM_ROUNDS = 2
#: There are ten classes.
LEARNED = 0.15


def measure(program: str, work: Workload, options: argparse.Namespace) -> tuple[str, bool]:
    """Returns the cells of a run, and whether it has succeeded."""
    name, _, processes = program.partition(":")
    python = {"torch": options.torch, "loop": options.torch, "pfl": options.pfl}
    command = [python.get(name, sys.executable)]
    if int(processes or 1) > 1:
        command += ["-m", "torch.distributed.run", "--master-addr=127.0.0.1"]
        command += [f"--nproc-per-node={processes}"]
    started = time.monotonic()
    done = subprocess.run(
        [*command, PROGRAMS, name, json.dumps(work)], capture_output=True, text=True
    )
    seconds = time.monotonic() - started
    if done.returncode:
        print(done.stderr[-2000:], file=sys.stderr)
        return f"failed | {seconds:.1f} | ", False
    ends, accuracy = json.loads([one for one in done.stdout.splitlines() if one[:2] == "[["][-1])
    rate = work.cohort * (len(ends) - WARM_ROUNDS) / (ends[-1] - ends[WARM_ROUNDS - 1])
    return f"{rate:.1f} | {seconds:.1f} | {accuracy:.0%}", accuracy > LEARNED


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    kinds = ["equal", "unequal", "default"]
    programs = ["tensorflow", "jax", "torch", "loop", "pfl:1", "pfl:4"]
    parser.add_argument("--workloads", nargs="+", default=[*WORKLOADS], choices=WORKLOADS)
    parser.add_argument("--kinds", nargs="+", default=kinds, choices=kinds)
    parser.add_argument("--programs", nargs="+", default=programs)
    parser.add_argument("--rounds", type=int, help=f"more than {WARM_ROUNDS}")
    parser.add_argument("--torch", default=sys.executable, help="a Python with PyTorch and Fluffle")
    parser.add_argument("--pfl", default=sys.executable, help="a Python with pfl-research")
    options = parser.parse_args()
    print("| workload | clients | program | clients per second | seconds in all | accuracy |")
    print("| --- " * 6 + "|")
    has_passed = True
    for name, kind, program in product(options.workloads, options.kinds, options.programs):
        work = WORKLOADS[name]._replace(kind=kind, rounds=options.rounds or WORKLOADS[name].rounds)
        cells, has_succeeded = measure(program, work, options)
        print(f"| {name} | {kind} | {program} | {cells} |", flush=True)
        has_passed &= has_succeeded
    return int(not has_passed)


if __name__ == "__main__":
    sys.exit(main())
