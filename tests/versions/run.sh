#!/usr/bin/env bash
# Install paceline as a user of conda would, beside the oldest declared PyTorch, and run this folder's tests there.
# Arguments go to pytest. The environment in build/versions is reused until this file or the requirements change.
set -euo pipefail
cd "$(dirname "$0")/../.."
if ! command -v micromamba >/dev/null; then
  echo "make versions is skipped: it needs micromamba to install conda-forge's Python and PyTorch"
  exit 0
fi
unset PYTHONPATH
place=$PWD/build/versions
python=$place/env/bin/python
pip=("$python" -m pip --quiet --disable-pip-version-check)
export PIP_ROOT_USER_ACTION=ignore
wanted=$(cat tests/versions/run.sh pyproject.toml constraints.txt | cksum)

if [ "$(cat "$place/ready" 2>/dev/null)" != "$wanted" ]; then
  rm -rf "$place/env" "$place/ready"
  torch=$(sed -n 's/^ *"torch>=\([0-9.]*\)",$/\1/p' pyproject.toml)
  # The solver takes the newest Python for which this CPU build exists.
  micromamba create --quiet --yes --root-prefix "$place/mamba" --prefix "$place/env" \
    --override-channels --channel conda-forge "pytorch=$torch.*=cpu_generic*" pip
  # Keep conda's packages, and pin the others.
  "$python" -m pip list --format freeze | sed 's/==.*/==/; s/^/^/' | grep -ivf - constraints.txt >"$place/constraints.txt"
  "${pip[@]}" install --no-compile -c "$place/constraints.txt" '.[huggingface]' pytest pytest-timeout pytest-xdist
  echo "$wanted" >"$place/ready"
else
  "${pip[@]}" install --no-compile --no-deps --force-reinstall .
fi
cd tests/versions
exec "$python" -m pytest -n 2 "$@"
