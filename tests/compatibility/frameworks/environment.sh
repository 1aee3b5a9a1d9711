#!/usr/bin/env bash
# Creates build/frameworks, which sees the packages of .venv and adds the frameworks of
# requirements.lock, so that .venv has only what Papilio needs. Run it after tools/setup.sh.
#
#   environment.sh              all frameworks
#   environment.sh callbacks    only those that the tests of CI need
#   environment.sh torchtitan   build/torchtitan instead, because torchtitan needs an older datasets
set -euo pipefail
cd "$(dirname "$0")/../../.."

scope=${1:-all}
if [[ $scope != all && $scope != callbacks && $scope != torchtitan ]]; then
  echo "usage: $0 [callbacks | torchtitan]" >&2
  exit 2
fi
folder=build/frameworks
base=requirements/torch$(cat .venv/.papilio-torch).lock
pins=tests/compatibility/frameworks/requirements.lock
if [[ $scope == torchtitan ]]; then
  folder=build/torchtitan
  pins=tests/compatibility/frameworks/titan/requirements.lock
fi
stamp=$(sha256sum "$base" $pins tests/compatibility/frameworks/environment.sh && .venv/bin/python -VV)
is_installed() { [[ "$(cat "$folder/.stamp-$1" 2>/dev/null)" == "$stamp" ]]; }
if is_installed all || is_installed "$scope"; then exit 0; fi

uv=$(command -v uv || echo build/tools/uv/bin/uv)
packages_of() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }

create() {
  "$uv" venv -q --clear --python .venv/bin/python $folder &&
    echo "import site; site.addsitedir('$(packages_of .venv)')" >"$(packages_of $folder)/base.pth"
}

wanted() {
  if [[ $scope != callbacks ]]; then
    cat $pins
  else
    printf '%s\n' accelerate lightning transformers |
      "$uv" pip compile -q --no-header --no-annotate --python .venv/bin/python -c "$base" -c $pins - |
      grep -xFf $pins
  fi
}

# uv does not see the packages of .venv, and would install torch again as a dependency. The tests
# of the callbacks import a small part of the frameworks once, so bytecode would save them nothing.
install() {
  local flags=(--no-deps)
  [[ $scope == all ]] && flags+=(--compile-bytecode)
  wanted >$folder/wanted.txt &&
    "$uv" pip install -q "${flags[@]}" --python $folder/bin/python -r $folder/wanted.txt
}

echo "frameworks: installing into $folder ($scope)" >&2
log=$folder.log
if ! { create && install; } >$log 2>&1; then
  tail -20 $log >&2
  echo "frameworks: could not install the packages (offline?), see $log" >&2
  exit 1
fi
echo "$stamp" >"$folder/.stamp-$scope"
