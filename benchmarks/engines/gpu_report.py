"""Runs the oracles and the benchmark on a GPU, and writes one report. gpu.sh calls this file.

The report has no environment variable, and no name of a user, a machine or a home folder. It is
written again after each check, so a run that is stopped leaves one, too.
"""

import argparse
import getpass
import os
import platform
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
#: The lines of a failed check that the report shows, and the longest time of a check, in seconds.
LINES = 60
LONGEST_S = 3600
PACKAGES = """
import importlib.metadata, platform, re
wanted = "fluffle|numpy|keras|tensorflow.*|jax.*|torch|opacus|nvidia-(cudnn|cublas|cuda-runtime).*"
found = {(one.name, one.version) for one in importlib.metadata.distributions()}
kept = [" ".join(one) for one in sorted(found) if re.fullmatch(wanted, one[0].replace("_", "-"))]
print(", ".join([f"Python {platform.python_version()}", *kept]))
"""


class Check(NamedTuple):
    title: str
    engine: str
    #: A module and its arguments.
    program: list[str]


class Result(NamedTuple):
    has_passed: bool
    #: The standard output, and all output.
    printed: str
    log: str


def checks(is_short: bool) -> list[Check]:
    explore = ["tests.worker.oracle.explore", "--first", "14", "--count", "2" if is_short else "60"]
    loops = ["tests.worker.oracle.plain_loop", "--count", "10" if is_short else "300"]
    pytest = ["pytest", "-q", "--tb=short", "--disable-warnings", "-p", "no:cacheprovider"]
    keras = [*pytest, "tests/worker/engines/test_dp_sgd_keras.py", "-k"]
    torch = [*pytest, "tests/worker/engines/test_dp_sgd_torch.py", "-k"]
    return [
        Check("TensorFlow equals `fit`", "tensorflow", explore),
        Check("JAX equals `fit`", "jax", [*explore, "--engine", "jax"]),
        Check("PyTorch equals a plain loop", "torch", loops),
        Check(
            "DP-SGD on TensorFlow takes the usual steps",
            "tensorflow",
            [*keras, "usual and norms" if is_short else "usual"],
        ),
        Check(
            "DP-SGD on PyTorch equals Opacus and a loop",
            "torch",
            [*torch, "equal_those" if is_short else "equal_those or loop_over"],
        ),
    ]


def run(*command: str | Path) -> Result:
    try:
        done = subprocess.run(
            command, cwd=ROOT, capture_output=True, text=True, errors="replace", timeout=LONGEST_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return Result(False, "", str(error))
    return Result(done.returncode == 0, done.stdout.strip(), f"{done.stderr}\n{done.stdout}")


def machine(pythons: dict[str, str]) -> list[str]:
    query = "--query-gpu=name,compute_cap,memory.total,driver_version"
    gpus = run("nvidia-smi", query, "--format=csv,noheader").printed.splitlines()
    commit = run("git", "describe", "--always", "--dirty").printed
    return [
        f"- GPU, compute capability, memory, driver: {'; '.join(gpus) or 'nvidia-smi names none'}",
        f"- System: {platform.platform()}, {os.cpu_count()} cores",
        f"- Fluffle's commit: {commit or 'unknown'}",
        *(f"- For {use}: {run(one, '-c', PACKAGES).printed}" for use, one in pythons.items()),
    ]


def row(check: Check, result: Result, seconds: float) -> str:
    device = re.search(r"^device: (.+)", result.printed, re.MULTILINE)
    summary = result.printed.rpartition("\n")[2].replace("|", "/") if device else ""
    verdict = "passed" if result.has_passed else "**failed**"
    cells = check.title, device[1] if device else "none", verdict, summary[:120], f"{seconds:.0f}"
    return f"| {' | '.join(cells)} |"


def details(title: str, result: Result) -> list[str]:
    if result.has_passed:
        return []
    last = [line[:400] for line in result.log.strip().splitlines()[-LINES:]]
    return ["", f"## Failed: {title}", "", "````", *last, "````"]


def anonymous(text: str) -> str:
    """Returns the text without the folders of paths, logins in URLs, and the names of this user
    and this machine.
    """
    for folder, name in (ROOT, "."), (Path.home(), "~"):
        text = re.sub(rf"{re.escape(str(folder))}(?![\w.-])", name, text)
    text = re.sub(r"://[^\s/@]+@", "://", text)
    text = re.sub(r"(?<![\w./:])(?:~|(?=/))(?:/[^\s/'\"]+)+/", "…/", text)
    for own, name in (platform.node(), "HOST"), (getpass.getuser(), "USER"):
        text = re.sub(rf"(?<![\w-]){re.escape(own)}(?![\w-])", name, text) if own else text
    return text


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("report", type=Path)
    parser.add_argument("--keras", required=True, help="a Python with TensorFlow and JAX")
    parser.add_argument("--torch", required=True, help="a Python with PyTorch")
    parser.add_argument("--short", action="store_true", help="only a few cases of each check")
    options, of_benchmark = parser.parse_known_args()
    os.environ.setdefault("FLUFFLE_REQUIRE_GPU", "1")
    keras, torch = (os.path.abspath(python) for python in (options.keras, options.torch))
    lines = ["# Fluffle on a GPU", "", *machine({"Keras": keras, "PyTorch": torch}), ""]
    lines += ["| check | device | result | summary | seconds |", "| --- | --- | --- | --- | --- |"]
    failures: list[str] = []

    def write() -> None:
        options.report.write_text(anonymous("\n".join([*lines, *failures, ""])))

    for check in checks(options.short):
        print(f"{check.title} …", file=sys.stderr)
        started = time.monotonic()
        python = torch if check.engine == "torch" else keras
        result = run(python, HERE / "on_gpu.py", check.engine, *check.program)
        lines.append(row(check, result, time.monotonic() - started))
        failures += details(check.title, result)
        write()
    print("Speed …", file=sys.stderr)
    short = ["--models", "small", "--updates", "3"] if options.short else []
    speed = run(keras, HERE / "gpu.py", *short, *of_benchmark)
    lines += ["", "## Speed", "", speed.printed]
    failures += details("speed", speed)
    write()
    print(options.report.read_text())
    print(f"Please read {options.report}, and send it to Fluffle's maintainers.", file=sys.stderr)
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
