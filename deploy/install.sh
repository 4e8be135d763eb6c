#!/bin/sh
# Installs Fluffle at a site, into .venv in this file's folder: sh install.sh [LIST]
# LIST is cpu.txt (the default), gpu.txt, torch.txt or torch-base.txt. PYTHON names another Python.
# If this folder has a folder "wheels", no package index is asked.
set -eu
cd "$(dirname "$0")"
list=$(basename "${1:-cpu.txt}")
# A Python without pip has lost its packages, for example in an upgrade of the system.
which_python='import sys; print(sys.base_prefix, sys.version_info[:2])'
installed=$(.venv/bin/python -c "import pip; $which_python" 2>/dev/null) || installed=
python=$(command -v python3.14 || echo python3)
case $installed in *"(3, 14)") python=.venv/bin/python ;; esac
python=${PYTHON:-$python}

[ -f "$list" ] || { echo "There is no list $list. Choose one of:" *.txt >&2; exit 2; }
"$python" -c 'import sys; sys.exit(sys.version_info[:2] != (3, 14))' \
  || { echo "Fluffle needs Python 3.14. Name it, as in PYTHON=python3.14 sh $0" >&2; exit 2; }
"$python" -c 'import compression.zstd' 2> /dev/null \
  || { echo "$python was built without Zstandard. Name one of uv or conda-forge, as in PYTHON=… sh $0" >&2; exit 2; }
$(command -v sha256sum || echo shasum -a 256) --check --quiet SHA256SUMS
[ ! -d wheels ] || export PIP_NO_INDEX=1 PIP_FIND_LINKS=wheels
# This folder may still have the wheel of another release.
wheel=$(grep -o 'fluffle-.*\.whl$' SHA256SUMS) && [ -f "$wheel" ] \
  || { echo "SHA256SUMS must name one wheel of Fluffle. Ask the organiser for a new folder." >&2; exit 2; }

if [ "$installed" != "$("$python" -c "$which_python")" ]; then
  if [ -d .venv ]; then # venv would keep the old Python
    echo "replacing .venv for $("$python" --version). If you have added packages, add them again."
    rm -rf .venv.old
    mv .venv .venv.old
    trap 'rm -rf .venv; mv .venv.old .venv' EXIT
    trap 'exit 130' HUP INT TERM
  fi
  "$python" -m venv .venv
fi
echo "installing the packages of $list …"
.venv/bin/python -m pip install --quiet --require-hashes --requirement "$list"
.venv/bin/python -m pip install --quiet --no-index --no-deps --force-reinstall "$wheel"
trap - EXIT
rm -rf .venv.old
ln -sf .venv/bin/fluffle fluffle
echo "Fluffle is installed. Next: $PWD/fluffle site init INVITATION FOLDER"
