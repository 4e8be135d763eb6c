"""The reference's examples that need PyTorch or ``datasets``."""

from pathlib import Path

import pytest

from tests.documentation.api_examples import WITH_EXTRAS, check_docstring, check_output
from tests.hub import without_hub


@pytest.mark.slow
@pytest.mark.extras
@pytest.mark.tensorflow
@pytest.mark.parametrize("example", WITH_EXTRAS)
@pytest.mark.usefixtures("no_warning")
def test_the_example_prints_what_its_comments_say(
    example: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    if example.startswith("hub"):
        pytest.importorskip("datasets")
        without_hub(monkeypatch, tmp_path / "cache")
    else:
        pytest.importorskip("torch")
    check_output(example)


@pytest.mark.extras
@pytest.mark.usefixtures("no_warning")
def test_the_example_in_the_docstring_of_torch_task_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    check_docstring("torch_task")
