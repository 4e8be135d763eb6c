#!/bin/sh
# Installs Fluffle at a site, into .venv in this file's folder: sh install.sh [LIST]
# LIST is cpu.txt (the default), gpu.txt, torch.txt or torch-base.txt. PYTHON names another Python.
# If this folder has a folder "wheels", no package index is asked.
set -eu
cd "$(dirname "$0")"
list=$(basename "${1:-cpu.txt}")
python=${PYTHON:-python3}

[ -f "$list" ] || { echo "There is no list $list. Choose one of:" *.txt >&2; exit 2; }
"$python" -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 15))' \
  || { echo "Fluffle needs Python 3.11 to 3.14. Name one, as in PYTHON=python3.12 sh $0" >&2; exit 2; }
$(command -v sha256sum || echo shasum -a 256) --check --quiet SHA256SUMS
[ ! -d wheels ] || export PIP_NO_INDEX=1 PIP_FIND_LINKS=wheels

echo "installing the packages of $list …"
"$python" -m venv .venv
.venv/bin/pip install --quiet --require-hashes --requirement "$list"
.venv/bin/pip install --quiet --no-index --no-deps --force-reinstall fluffle-*.whl
ln -sf .venv/bin/fluffle fluffle
echo "Fluffle is installed. Next: $PWD/fluffle site init INVITATION FOLDER"
