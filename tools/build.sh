#!/bin/bash
# tools/build.sh <preset> [target ...]: configures and builds one preset, or the targets of it. It
# shows its progress, and the compiler's output only if something is wrong.
set -euo pipefail
cd "$(dirname "$0")/.."
preset=$1
shift
mkdir -p build
exec 9>"build/$preset.lock"
flock 9  # two makes at once take turns
log=build/$preset.log

# Reads ninja's output, and prints a line every 10 s, also while one large unit is compiled.
show_progress() {
  local line steps="0 of its" shown=$SECONDS
  while read -r -t 2 line || (($? > 128)); do
    [[ $line =~ ^\[([0-9]+)/([0-9]+)\]\ (Building|Linking) ]] &&
      steps="${BASH_REMATCH[1]} of ${BASH_REMATCH[2]}"
    ((SECONDS - shown < 10)) && continue
    shown=$SECONDS
    echo "build: $preset has finished $steps steps after $SECONDS s" >&2
  done
}

echo "build: $preset (log in $log)" >&2
SECONDS=0
if ! { cmake --preset "$preset" && NINJA_STATUS='[%f/%t] ' cmake --build \
  --preset "$preset" -j "$(nproc)" ${1:+--target "$@"}; } 2>&1 | tee "$log" | show_progress; then
  grep -E "[Ee]rror|FAILED|warning:" -A 8 "$log" | head -80 >&2 || tail -40 "$log" >&2
  echo "build: $preset failed, see $log" >&2
  exit 1
fi
