"""The files behind a user's class are found, whatever other threads do."""

import ast
import gc
from pathlib import Path

from fluffle.plugins.code_files import files_of


def test_code_that_parses_during_a_garbage_collection_does_no_harm(tmp_path: Path) -> None:
    """A collection can let other code run in the middle of ``ast.parse``."""
    (tmp_path / "layers.py").write_text("")
    (tmp_path / "task.py").write_text("import layers\n" + "x = [[f(1)], {2: (3, 4)}]\n" * 2000)

    def parse_too(phase: str, counts: object) -> None:
        ast.parse("y = 1")

    gc.callbacks.append(parse_too)
    try:
        found = files_of(["task.py:Task"], tmp_path)
    finally:
        gc.callbacks.remove(parse_too)
    assert [*found] == ["layers.py", "task.py"]
    assert gc.isenabled()
