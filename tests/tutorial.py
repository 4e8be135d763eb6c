"""A reader of docs/tutorial, for its tests and for scripts/tutorial_pictures.py."""

import os
import re
import shlex
import subprocess
import sys
from contextlib import chdir
from pathlib import Path
from unittest.mock import patch

from tests.docs import ROOT, blocks, example
from tests.forked import fluffle

#: The page of each step, by its number.
STEPS = {
    int(path.name[0]): path.relative_to(ROOT).as_posix() for path in ROOT.glob("docs/tutorial/*.md")
}


def _page_of(step: int | str) -> str:
    """step: its number, or the path of a file that continues the tutorial."""
    return STEPS[step] if isinstance(step, int) else step


class Reader:
    """A person who has made the data of step 1 in a folder, and follows the tutorial there."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environment = {
            **os.environ,
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "COLUMNS": "200",
        }
        self.types(1, "mkdir digits")
        self.saves(1)
        self.types(1, "python digits/make_data.py")

    def saves(self, step: int | str) -> None:
        """Save each listing of this step under the name in its first line."""
        for _, listing in blocks(_page_of(step)):
            if named := re.match(r"# (\S+)\n", listing):
                (self.folder / named[1]).write_text(listing)

    def types(self, step: int | str, containing: str, **instead: str) -> str:
        """Run the only block of this step that contains the text. Returns what it has printed.

        instead: words of the block, and what the reader writes in their place.
        """
        commands = example(_page_of(step), containing)
        for word, other in instead.items():
            commands = commands.replace(word, other)
        return self.shell(commands)

    def runs(self, step: int, containing: str) -> str:
        """As ``types``, for a block of only Fluffle's commands, but with TensorFlow imported."""
        printed = ""
        for line in example(STEPS[step], containing).replace("\\\n", "").splitlines():
            program, *words = shlex.split(line, comments=True)
            assert program == "fluffle", line
            with chdir(self.folder), patch.dict(os.environ, self.environment):
                done = fluffle(*words, timeout_s=900)
            printed += done.stderr + done.stdout
            assert done.returncode == 0, printed
        return printed

    def shell(self, commands: str) -> str:
        done = subprocess.run(
            ["bash", "-e", "-c", commands],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=900,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout
