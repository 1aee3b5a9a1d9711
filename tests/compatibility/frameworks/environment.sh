#!/usr/bin/env bash
# build/frameworks: the packages of .venv and, beside them, the frameworks of requirements.lock, so that
# .venv has only what Papilio needs. After tools/setup.sh; quick when nothing is to be done.
set -euo pipefail
cd "$(dirname "$0")/../../.."

folder=build/frameworks
pins=("requirements-torch$(cat .venv/.papilio-torch).lock" tests/compatibility/frameworks/requirements.lock)
stamp=$(sha256sum "${pins[@]}" pyproject.toml setup.py "$0" && .venv/bin/python -VV)
[[ "$(cat $folder/.stamp 2>/dev/null)" == "$stamp" ]] && exit 0

uv=$(command -v uv || echo build/tools/uv/bin/uv)
echo "frameworks: installing Lightning, Accelerate, transformers, DeepSpeed and Ray" >&2
log=build/frameworks.log
if ! {
  "$uv" venv -q --clear --python .venv/bin/python $folder &&
    "$uv" pip install -q --compile-bytecode --python $folder/bin/python \
      -r "${pins[0]}" -r "${pins[1]}" &&
    PAPILIO_SKIP_CMAKE=1 "$uv" pip install -q --python $folder/bin/python --no-deps \
      --no-build-isolation -e .
} >$log 2>&1; then
  tail -20 $log >&2
  echo "frameworks: could not install the packages (offline?), see $log" >&2
  exit 1
fi
echo "$stamp" >$folder/.stamp
