"""choose_list.py PROJECT BUILD: prints the file of requirements/ for a project's image.

The Dockerfile calls this. BUILD is cpu or gpu, the build of TensorFlow.
"""

import sys
from pathlib import Path

from packaging.utils import canonicalize_name

from fluffle.base.packages import TENSORFLOW, packages_of

project, build = sys.argv[1:]
named = {canonicalize_name(package.name) for package in packages_of(Path(project))}
brings_its_framework = named & {"torch", *TENSORFLOW}
print("torch-base.txt" if brings_its_framework else f"{build}.txt")
