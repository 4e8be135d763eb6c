"""The examples of docs/own-method.md with a PyTorch model."""

import pytest

from tests.methods.page import METHODS, check_scaffold, run_as_the_page_says, save_files

pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, pytest.mark.extras]


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    "clock", ["virtual", pytest.param("real", marks=[pytest.mark.rabbitmq, pytest.mark.nightly])]
)
def test_a_method_learns_and_is_replayed(method, clock, start, tmp_path, monkeypatch, request):
    save_files(tmp_path)
    monkeypatch.chdir(tmp_path)
    url = request.getfixturevalue("rabbitmq").url if clock == "real" else None
    # Further slots are processes, each of which imports PyTorch. The other tests here have them.
    more = ["--federation", request.getfixturevalue("federation")] if url else ["--slots", "1"]
    run_as_the_page_says(start, method, ["--set", "task.name=torch_model.py:Points", *more], url)


def test_scaffold_follows_its_equations(start, tmp_path) -> None:
    check_scaffold(start, tmp_path, "task.name=line.py:Torch")
