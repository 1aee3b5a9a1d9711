"""The result of the matrix as tables: every case for a terminal, and a summary for the docs."""

import pathlib
from collections import Counter
from collections.abc import Collection

import page
from cases import FAULTS, PHASES, RANKS, SIZES

BEGIN = "<!-- chaos: begin (make measure NAME=chaos-docs writes what is between these lines) -->"
END = "<!-- chaos: end -->"


def cell(records: list) -> str:
    """The cases of one fault, phase and size; one word per number of ranks."""
    words = dict.fromkeys(RANKS, "-")
    for record in records:
        known = record["result"] == "n/a"
        words[record["ranks"]] = "n/a" if known else f"{record['result']} {record['seconds']:.1f}"
    same = len(set(words.values())) == 1
    return next(iter(words.values())) if same else " · ".join(words.values())


def rows(result: dict) -> list:
    cases = result["cases"]
    out = []
    for fault in FAULTS:
        for size in SIZES:
            own = [r for r in cases if (r["fault"], r["size"]) == (fault, size)]
            if own:
                out.append(
                    [fault, size] + [cell([r for r in own if r["phase"] == p]) for p in PHASES]
                )
    return out


def summary(result: dict) -> str:
    count = {"ok": 0, "failed": 0, "n/a": 0}
    for record in result["cases"]:
        count[record["result"]] += 1
    return (
        f"{count['ok']} ok, {count['failed']} failed, {count['n/a']} n/a in {result['seconds']} s "
        f"on {result['cpus']} CPUs"
    )


def reasons(result: dict) -> list:
    """Why there are cases that are none, each once: (which faults, the reason)."""
    found: dict = {}
    for record in result["cases"]:
        if record["result"] == "n/a":
            found.setdefault(record["reason"], {})[record["fault"]] = True
    return [(", ".join(faults), reason) for reason, faults in found.items()]


def text(result: dict) -> str:
    out = [page.aligned([["fault", "size", *PHASES], *rows(result)])]
    out += [f"n/a: {faults}: {reason}" for faults, reason in reasons(result)]
    legend = f"cells: result and seconds with {', '.join(map(str, RANKS))} ranks (-: not run)"
    return "\n".join([*out, f"{summary(result)}; {legend}"])


def _covered(values: Collection, records: list[dict], key: str) -> str:
    """Names the phases, sizes or numbers of ranks with which any of the records ran."""
    found = [value for value in values if any(record[key] == value for record in records)]
    return "all" if len(found) == len(values) else ", ".join(map(str, found)) or "-"


def fault_rows(result: dict) -> list[list[str]]:
    """Faults with equal counts and coverage share a row."""
    faults: dict[tuple[str, ...], list[str]] = {}
    dimensions = ((PHASES, "phase"), (SIZES, "size"), (RANKS, "ranks"))
    for fault in FAULTS:
        records = [record for record in result["cases"] if record["fault"] == fault]
        ran = [record for record in records if record["result"] != "n/a"]
        counts = Counter(record["result"] for record in records)
        if records:
            covered = [_covered(values, ran, key) for values, key in dimensions]
            cells = (*(str(counts[key]) for key in ("ok", "failed", "n/a")), *covered)
            faults.setdefault(cells, []).append(fault)
    head = ["Faults", "Passed", "Failed", "n/a", "Phases", "Sizes", "Ranks"]
    return [head, *([", ".join(names), *cells] for cells, names in faults.items())]


def markdown(result: dict) -> str:
    out = [page.markdown(fault_rows(result))]
    out += ["", f"Run on {page.commits(result['cases'])}: {summary(result)}.", ""]
    for record in result["cases"]:
        if record["result"] == "failed":
            name = (
                f"{record['fault']}, {record['phase']}, {record['size']}, {record['ranks']} ranks"
            )
            out.append(f"- failed, {name}: {record['findings'][0].splitlines()[0]}")
    return "\n".join(out)


def into_docs(path: pathlib.Path, result: dict) -> None:
    """Replaces what is between the markers; ValueError when they are not there."""
    page.put(path, BEGIN, END, markdown(result))
