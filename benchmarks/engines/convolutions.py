"""Compares the speed of both engines for models with convolutions, in a loop that only trains.

python benchmarks/engines/convolutions.py [--repeats 3] [--only NAME …]
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
#: Class in networks.py -> (images of each client, size of a batch, number of measured updates).
NETWORKS = {
    "LeNet5": (50, 10, 400),
    "NiidBench": (3000, 64, 16),
    "Leaf": (60, 10, 100),
    "Cifar": (50, 10, 200),
    "Sound": (50, 10, 400),
    "MobileNet": (50, 10, 200),
    "ResNet8": (50, 10, 60),
    "ResNet18": (20, 10, 6),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=[*NETWORKS], default=[*NETWORKS])
    told = parser.parse_args()
    print("| model | TensorFlow | JAX | ratio |\n| --- | --- | --- | --- |")
    for name in told.only:
        images, batch, updates = NETWORKS[name]
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder) / "experiment.toml"
            file.write_text(
                f"[task]\nname = 'networks.py:{name}'\nclients = {6000 // images}\n"
                f"[training]\nbatch_size = {batch}\noptimizer = 'sgd'\nlearning_rate = 0.01\n"
            )
            rates = [[rate(file, updates), rate(file, updates, "1")] for _ in range(told.repeats)]
        ours, theirs = (statistics.median(column) for column in zip(*rates, strict=True))
        ratio = statistics.median(b / a for a, b in rates)
        print(f"| {name} | {ours:.1f} | {theirs:.1f} | {ratio:.2f} |", flush=True)


def rate(file: Path, updates: int, *lanes: str) -> float:
    """Returns how many updates two threads together make in a second."""
    command = [sys.executable, str(HERE.parent / "bare.py"), str(file), "2", str(updates), *lanes]
    place = os.environ | {"FLUFFLE_TASK": str(HERE), "PYTHONPATH": str(HERE.parent / "niid")}
    done = subprocess.run(command, env=place, check=True, capture_output=True, text=True)
    return float(done.stdout.splitlines()[-1])


if __name__ == "__main__":
    main()
