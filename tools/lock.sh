#!/bin/bash
# Pins every Python package to the latest release that fits requirements/packages.in, once per
# supported torch minor. Run it when that file or a torch release changes. `TORCH=2.15 make setup`
# takes requirements/torch2.15.lock.
set -euo pipefail
cd "$(dirname "$0")/.."
uv=$(command -v uv || echo build/tools/uv/bin/uv)
for torch in 2.11.0 2.12.1 2.13.0 2.14.1 2.15.0 2.16.0; do
  lock=requirements/torch${torch%.*}.lock
  { echo "torch==$torch" && cat requirements/packages.in; } |
    "$uv" pip compile -q --upgrade --no-header --no-annotate --python .venv/bin/python - -o "$lock"
  echo "lock: wrote $lock" >&2
done
# What `make suite NAME=frameworks` installs beside those.
torch=requirements/torch2.16.lock
"$uv" pip compile -q --upgrade --no-header --no-annotate --python .venv/bin/python -c $torch \
  tests/compatibility/frameworks/requirements.in | grep -vxFf $torch >tests/compatibility/frameworks/requirements.lock
echo "lock: wrote tests/compatibility/frameworks/requirements.lock" >&2
# The datasets that torchtitan accepts needs an older fsspec, which hides the one in .venv.
titan=tests/compatibility/frameworks/titan/requirements
"$uv" pip compile -q --upgrade --no-header --no-annotate --python .venv/bin/python \
  -c <(grep -v '^fsspec=' $torch) $titan.in | grep -vxFf $torch >$titan.lock
echo "lock: wrote $titan.lock" >&2
"$uv" pip compile -q --upgrade --no-header --no-annotate --python .venv/bin/python \
  tools/docs-requirements.in -o tools/docs-requirements.lock
echo "lock: wrote tools/docs-requirements.lock" >&2
