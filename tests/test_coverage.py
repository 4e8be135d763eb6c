"""``scripts/coverage``, on a tree with one module."""

import shutil
import subprocess
import sys

from tests.docs import ROOT

MODULE = '''\
def sign(number):
    """Stays."""
    if number < 0:
        return -1
    try:
        return number // number
    except ZeroDivisionError:
        return 0
'''


def test_a_branch_that_only_a_killed_nightly_process_reaches_is_named(tmp_path):
    for folder in ("scripts", "broker", "src/fluffle"):
        (tmp_path / folder).mkdir(parents=True)
    script = shutil.copy(ROOT / "scripts/coverage", tmp_path / "scripts")
    (tmp_path / "src/fluffle/__init__.py").write_text("from __future__ import annotations\n")
    (tmp_path / "broker/signs.py").write_text(MODULE)

    def coverage(*words):
        return subprocess.run([sys.executable, script, *words], capture_output=True, text=True)

    def measure(tier, code):
        imports = "import os, src.fluffle; from broker.signs import sign"
        return coverage(tier, sys.executable, "-c", f"{imports}; {code}").returncode

    assert measure("ci", "assert (sign(3), sign.__doc__) == (1, 'Stays.')") == 0
    assert measure("nightly", "sign(-3); os.kill(os.getpid(), 9)") == 1

    _, broker, _, only_at_night = coverage("report").stdout.splitlines()
    assert broker.split() == ["broker", "4", "50.0%", "75.0%"]
    assert only_at_night == "only at night: broker/signs.py:3 (true)"
    assert not [*tmp_path.rglob("*.pyc")]

    (tmp_path / "broker/signs.py").write_text(f"\n{MODULE}")
    assert "no data of the tier ci" in coverage("report").stderr
