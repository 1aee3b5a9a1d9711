#!/bin/bash
# tools/fuzz.sh [seconds]: runs each target of tests/fuzz for that long (600), one per processor.
# Corpora, logs and failing inputs stay in build/fuzz; `build/fuzz/fuzz_NAME FILE` repeats one input.
set -euo pipefail
cd "$(dirname "$0")/.."
export seconds=${1:-600}
[[ $seconds =~ ^[1-9][0-9]*$ ]] || { echo "fuzz: '$seconds' is not a number of seconds" >&2; exit 2; }
if ! command -v clang++-22 >/dev/null; then
  echo "fuzz: clang++-22 is missing; run: apt-get install -y clang-22 libclang-rt-22-dev" >&2
  exit 1
fi
tools/build.sh fuzz fuzzers
uv=$(command -v uv || echo build/tools/uv/bin/uv)
"$uv" pip install -q --python .venv/bin/python --target build/fuzz/packages atheris==3.0.0
printf '#!/bin/bash\nPYTHONPATH=%q exec %q %q "$@"\n' "$PWD/build/fuzz/packages" \
  "$PWD/.venv/bin/python" "$PWD/tests/fuzz/python_parsers.py" >build/fuzz/fuzz_python_parsers
chmod +x build/fuzz/fuzz_python_parsers
cd build/fuzz

run() {
  mkdir -p "corpus/$1"
  if "./$1" -max_total_time="$seconds" -timeout=30 -use_value_profile=1 -artifact_prefix="$1-" \
    "corpus/$1" >"$1.log" 2>&1; then
    echo "ok   $1: $(tail -1 "$1.log")"
  else
    tail -40 "$1.log"
    echo "FAIL $1: see build/fuzz/$1.log"
    return 1
  fi
}
export -f run
find . -maxdepth 1 -name 'fuzz_*' -executable -printf '%f\n' | sort |
  xargs -P "$(nproc)" -n 1 bash -c 'run "$0"'
