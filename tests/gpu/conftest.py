"""These tests need the stand-in for a GPU that ``make test-gpu`` starts."""

import os

collect_ignore_glob = [] if os.environ.get("STANDIN") else ["test_*.py"]
