#!/usr/bin/env bash
# Install paceline as a user of conda would, beside the oldest declared libraries, and run this folder's tests there.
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
wanted=$(cat tests/versions/run.sh .python-version pyproject.toml constraints.txt | cksum)

if [ "$(cat "$place/ready" 2>/dev/null)" != "$wanted" ]; then
  rm -rf "$place/env" "$place/ready"
  torch=$(sed -n 's/^ *"torch>=\([0-9.]*\)",$/\1/p' pyproject.toml)
  micromamba create --quiet --yes --root-prefix "$place/mamba" --prefix "$place/env" \
    --override-channels --channel conda-forge "python=$(cat .python-version)" "pytorch=$torch.*=cpu_generic*" pip
  # The oldest Hugging Face libraries, a TRL of their time, and the first datasets that runs on Python 3.14.
  mapfile -t oldest < <(grep '^huggingface = ' pyproject.toml | grep -oE '[a-z]+>=[0-9.]+' | sed 's/>=/==/; s/$/.*/')
  oldest+=(trl==0.24.0 datasets==4.4.1 dill==0.4.0 multiprocess==0.70.18 fsspec==2025.10.0 pyarrow==22.0.0)
  oldest+=(huggingface_hub==0.36.2 tokenizers==0.22.2)
  # Keep those and conda's packages, and pin the others.
  { "$python" -m pip list --format freeze && printf '%s\n' "${oldest[@]}"; } | sed 's/==.*/==/; s/[-_.]/[-_.]/g; s/^/^/' |
    grep -ivf - constraints.txt >"$place/constraints.txt"
  "${pip[@]}" install --no-compile -c "$place/constraints.txt" '.[huggingface]' "${oldest[@]}" \
    pytest pytest-timeout pytest-xdist
  echo "$wanted" >"$place/ready"
else
  "${pip[@]}" install --no-compile --no-deps --force-reinstall .
fi
cd tests/versions
exec "$python" -m pytest -n 2 --dist loadgroup "$@"
