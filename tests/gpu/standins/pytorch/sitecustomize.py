"""With this folder in ``PYTHONPATH``, each process gets the GPU that ``STANDIN`` names."""

import os
import sys

from standin.finder import TorchFinder

sys.meta_path.insert(0, TorchFinder(os.environ["STANDIN"]))
