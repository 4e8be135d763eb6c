#!/usr/bin/env bash
# Measures each engine beside Keras's fit on a GPU: a table on the screen and in OUT/gpu.md.
# Installs what it needs into OUT/venv. PYTHON: the Python for this environment.
#
#   benchmarks/engines/gpu.sh [OUT] [OPTIONS OF gpu.py…]
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
out=gpu-out
if [[ $# -gt 0 && $1 != -* ]]; then out=$1; shift; fi
python=$out/venv/bin/python
[ -x "$python" ] || "${PYTHON:-python3}" -m venv "$out/venv"
echo "installing into $out/venv …" >&2
pip=("$python" -m pip install --quiet --disable-pip-version-check)
"${pip[@]}" --require-hashes -r "$root/requirements/gpu.txt" -r "$root/requirements/build.txt"
"${pip[@]}" --no-deps --no-build-isolation --editable "$root"
FLUFFLE_REQUIRE_GPU=${FLUFFLE_REQUIRE_GPU:-1} "$python" "$root/benchmarks/engines/gpu.py" "$@" | tee "$out/gpu.md"
