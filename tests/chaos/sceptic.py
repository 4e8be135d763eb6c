"""The command by which the manuals up to 0.6.0 started ``independent_checker.py``."""

import runpy
from pathlib import Path

runpy.run_path(str(Path(__file__).with_name("independent_checker.py")), run_name="__main__")
