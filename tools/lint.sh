#!/bin/bash
# tools/lint.sh          checks format, style, types, layout and clang-tidy; one line per finding
# tools/lint.sh --new    the same, but clang-tidy checks only the C++ lines that have changed
# tools/lint.sh --python the Python part alone, in seconds
# tools/lint.sh --fix    formats the sources and applies ruff's safe fixes
set -euo pipefail
cd "$(dirname "$0")/.."
bin=.venv/bin
mapfile -t cpp < <(find csrc tests cuda bench -type f \( -name '*.cpp' -o -name '*.hpp' -o -name '*.cu' -o -name '*.cuh' \) 2>/dev/null | sort)
mapfile -t python < <(find papilio papilio_entry.py tests tools examples bench setup.py -name '*.py*' -not -name '*.pyc' -not -path '*/__pycache__/*' 2>/dev/null | sort)

for tool in clang-format clang-tidy mypy ruff; do
  [[ -x $bin/$tool ]] || { echo "lint: $bin/$tool is missing; run: make setup" >&2; exit 1; }
done

if [[ "${1:-}" == --fix ]]; then
  $bin/clang-format -i "${cpp[@]}"
  $bin/ruff check -q --fix "${python[@]}" || true
  $bin/ruff format -q "${python[@]}"
  exit 0
fi

mkdir -p build/lint
# Every tool runs, whatever the one before it found.
check_python() {
  $bin/ruff check -q --output-format concise "${python[@]}" | grep -v '^Found ' || true
  $bin/ruff format --check "${python[@]}" 2>/dev/null |
    sed -n 's/^Would reformat: \(.*\)/\1: not formatted; run `make format`/p' || true
  $bin/mypy --cache-dir build/lint/mypy --no-error-summary 2>&1 | grep -v ': note: ' || true
}

if [[ "${1:-}" == --python ]]; then
  found=$(check_python)
  [[ -z "$found" ]] || { echo "$found"; exit 1; }
  exit 0
fi

checks=(check_layout run_tidy "lint_new --all")
[[ "${1:-}" == --new ]] && checks=(check_layout lint_new)
out=build/lint/findings.txt
# Absolute names are cut to the repository's.
{
  $bin/clang-format --dry-run --ferror-limit=1 "${cpp[@]}" 2>&1 |
    sed -nE 's/^(.*:[0-9]+):[0-9]+: (warning|error): .*/\1: not formatted; run `make format`/p' |
    sort -u -t: -k1,1
  check_python
  for check in "${checks[@]}"; do
    read -r tool flag <<<"$check"
    $bin/python tools/$tool.py $flag 2>build/lint/$tool.err || (($? == 1)) || echo "tools/$tool.py was ended"
    # A tool that broke has found nothing, and that is a finding.
    grep -H "^[A-Za-z]*\(Error\|Exception\): " build/lint/$tool.err || true
  done
} | sed "s|^$PWD/||" | tee "$out"
grep -h "^lint: " build/lint/lint_new.err >&2 || true
count=$(wc -l <"$out")
if [[ $count -gt 0 ]]; then
  echo "lint: $count findings" >&2
  exit 1
fi
echo "lint: clean (${#cpp[@]} C++ and ${#python[@]} Python files)"
