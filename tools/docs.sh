#!/usr/bin/env bash
# Builds the manual into build/site, and fails on a broken link or anchor. It needs neither torch
# nor the extension. Arguments go to `mkdocs build`.
set -euo pipefail
cd "$(dirname "$0")/.."

folder=build/docs-env
lock=tools/docs-requirements.lock
python=${PYTHON:-python3}
stamp=$(sha256sum "$PWD/$lock" && "$python" -VV)

install() {
  local uv
  if uv=$(command -v uv || command -v build/tools/uv/bin/uv); then
    "$uv" venv -q --clear --python "$python" $folder &&
      "$uv" pip install -q --python $folder/bin/python -r $lock
  else
    "$python" -m venv --clear $folder && $folder/bin/python -m pip install -q -r $lock
  fi
}

if [[ "$(cat $folder/.stamp 2>/dev/null)" != "$stamp" ]]; then
  echo "docs: installing MkDocs into $folder" >&2
  install || { echo "docs: could not install the packages of $lock (offline?)" >&2 && exit 1; }
  echo "$stamp" >$folder/.stamp
fi
NO_MKDOCS_2_WARNING=1 $folder/bin/python -m mkdocs build "$@"
echo "docs: to read it, run: $python -m http.server -b 127.0.0.1 -d build/site" >&2
