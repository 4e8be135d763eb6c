"""README's script and steps 1 to 3 of the tutorial run as they stand, and show what the pages say.

tests/compose/test_tutorial.py has step 4, and tests/integration/test_first_study.py step 5.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs import blocks, text_of
from tests.tutorial import STEPS, Reader

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow, pytest.mark.timeout(900)]


def accuracies(text: str) -> list[float]:
    """In the summaries of runs, or of baselines."""
    return [float(one) for one in re.findall(r"^(?:\w+ +)?test accuracy +([\d.]+)%", text, re.M)]


def table(text: str) -> dict[str, list[float]]:
    """The mean accuracy of each method, and its mean time to the target."""
    rows = re.findall(r"^\| (\w+) \| \**([\d.]+).*?\| \**([\d.]+)", text, re.M)
    return {name: [float(accuracy), float(time)] for name, accuracy, time in rows}


def test_the_script_of_the_readme_learns_digits(tmp_path: Path) -> None:
    # The second one joins a run, in tests/integration/test_join.py.
    script, _ = [code for language, code in blocks("README.md") if language == "python"]
    (tmp_path / "first.py").write_text(script)
    command = [sys.executable, "first.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "used TensorFlow before" not in done.stderr
    assert float(done.stdout.split()[-1]) > 0.85


def test_step_1_federated_is_between_alone_and_pooled(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    reader.types(1, "--out runs/first")
    federated, pooled, alone = accuracies(reader.runs(1, "fluffle baselines"))
    assert alone + 10 < federated < pooled
    assert [pooled, alone] == pytest.approx(accuracies(text_of(STEPS[1]))[1:], abs=3)
    assert (tmp_path / "runs/first/model.keras").is_file()
    assert (tmp_path / "runs/first/report/accuracy-by-updates.svg").is_file()


def test_step_2_the_default_is_ahead_of_rounds(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    reader.saves(2)
    rounds, default = accuracies(reader.runs(2, "fluffle run"))
    assert rounds + 3 < default
    assert [rounds, default] == pytest.approx(accuracies(text_of(STEPS[2])), abs=1.5)
    assert (tmp_path / "runs/compared/accuracy-by-time.svg").is_file()


def test_step_3_a_sweep_with_an_own_method_gives_a_table_and_a_figure(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    reader.saves(2)
    reader.saves(3)
    reader.runs(3, "fluffle sweep")
    found = table(reader.runs(3, "fluffle results"))
    shown = table(text_of(STEPS[3]))
    assert list(found) == list(shown) == ["Rounds", "Default", "Fresh"]
    for method, (accuracy, _) in shown.items():
        assert found[method][0] == pytest.approx(accuracy, abs=1.5)
    assert found["Fresh"][1] < found["Rounds"][1] / 2
    assert "Fresh" in (tmp_path / "runs/methods/table.tex").read_text()
    assert (tmp_path / "runs/methods/report/accuracy-by-time.pdf").is_file()
