"""Writes the measured parts of docs/diloco-results.md from the kept results."""

import statistics
import textwrap

import numpy
from matplotlib.figure import Figure

from bench.diloco import plots, runs, verdict, worth_runs, worth_verdict

PAGE = runs.ROOT / "docs/diloco-results.md"
Results = dict[str, runs.Result]


def _table(head: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in [head, ["---"] * len(head), *rows])


def _image(figure: Figure, name: str, description: str) -> str:
    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(PAGE.parent / f"img/diloco-{name}.png", dpi=110)
    return f"![{description}](img/diloco-{name}.png)"


def _conditions(results: list[runs.Result]) -> str:
    facts = max((result["facts"] for result in results), key=lambda facts: facts["start"])
    host, git = facts["host"][0], facts["git"]
    return textwrap.fill(
        f"Last measured on {facts['start'][:10]} at commit {git['commit']}"
        f"{' with changes' if git['dirty'] else ''}, with torch {facts['libraries']['torch']}. "
        f"All members shared {host['cpus']} CPUs ({host['cpu']}), and the load at the end of a run "
        f"was up to {max(result['load'] for result in results):.1f}.",
        120,
    )


def _worth(results: Results) -> list[str]:
    pools = [trial for trial in worth_runs.trials("llama") if trial.processes > 1]
    delay = statistics.mean(results[trial.name]["delay"] for trial in pools)
    rows = [row.cells[:2] for row in worth_verdict.judge(results)]
    races = [results[name] for name in worth_runs.RACES]
    ours = " and ".join(f"{race['seconds']['papilio']:.0f}" for race in races)
    theirs = " and ".join(f"{race['seconds'][race['rival']]:.0f}" for race in races)
    overrun = max(run["overrun"] for race in races for run in race["runs"].values())
    notes = (
        f"The mean arrived {delay:.1f} steps after the members had sent their updates. Papilio "
        f"reached the loss of {runs.RACE_LOSS} after {ours} s. torchft was fastest with "
        f"{runs.RACE[races[0]['rival']].label}, and took {theirs} s. Busy CPUs cost these runs up "
        f"to {100 * overrun:.1f} % of their time."
    )
    return [
        _table(["Figure", "Measured"], rows),
        _image(plots.worth(results), "worth", "Held-out loss over time for 1, 4 and 8 members"),
        textwrap.fill(notes, 120),
        _table(
            ["Members", "Speedup", "Share of noise", "Estimated gain of doubling", "Measured gain"],
            worth_verdict.doublings("llama", results),
        ),
    ]


def _sparse(results: Results) -> list[str]:
    rows = [row.cells[:2] for row in worth_verdict.sparse(results)]
    return [_table(["Figure", "Measured"], rows)]


def _links(results: Results) -> list[str]:
    def row(name: str) -> list[str]:
        run, result = runs.TABLE[name], results[name]
        whole = result if run.needs_all_tokens else results[f"{name.rpartition('-')[0]}-0"]
        speed = result["tokens_per_second"]
        return [
            str(run.mbit or "no network"),
            run.label,
            f"{speed:.0f} ({100 * speed / results['alone']['tokens_per_second']:.1f} %)",
            f"{result['bytes_per_step'] / 1e3:.0f}",
            f"{numpy.interp(runs.STEPS, whole['steps'], whole['losses']):.3f}",
            f"{numpy.interp(runs.SECONDS, result['seconds'], result['losses']):.3f}",
        ]

    head = ["Mbit/s", "Method", "Tokens/s", "kB sent per step"]
    head += ["Loss at equal tokens", "Loss at equal time"]
    names = ["alone", *(f"{name}-10" for name in runs.SYSTEMS)]  # the plot has all rates
    return [
        _table(head, [row(name) for name in names]),
        f"At 10 Mbit/s, the median transfer took {results['int8-10']['transfer']:.2f} s with int8 "
        f"and {results['int4-10']['transfer']:.2f} s with int4.",
        _image(plots.links(results), "links", "Speed and held-out loss on each link"),
    ]


def _sweep(results: Results) -> list[str]:
    rows, reference = [], results["sweep-ddp"]["losses"][-1]
    for name, run in runs.SWEEP.items():
        loss, steps = results[name]["losses"][-1], results[name]["steps"][-1]
        cost = f"{100 * (loss / reference - 1):+.1f} %"
        rows.append([run.label, f"{steps:.0f}", f"{loss:.3f}", cost])
    return [_table(["Setting", "Steps that counted per member", "Held-out loss", "Cost"], rows)]


def _soak(results: Results) -> list[str]:
    rows = [[each.name, each.value] for each in verdict.judge(results["soak"])]
    image = _image(plots.soak(results["soak"]), "soak", "Members, returns and loss over time")
    return [_table(["Figure", "Measured"], rows), image]


_SECTIONS = {
    "worth": (_worth, [*(one.name for one in worth_runs.trials("llama")), *worth_runs.RACES]),
    "sparse": (_sparse, [trial.name for trial in worth_runs.sparse_trials("llama")]),
    "links": (_links, list(runs.TABLE)),
    "sweep": (_sweep, list(runs.SWEEP)),
    "soak": (_soak, ["soak"]),
}


def missing(section: str) -> list[str]:
    """The section's runs that have no result."""
    return sorted(set(_SECTIONS[section][1]) - runs.kept().keys())


def write(*sections: str) -> None:
    """Leaves a section as it is until all of its runs have a result."""
    results = runs.kept()
    for section in sections:
        render, needed = _SECTIONS[section]
        if all(name in results for name in needed):
            parts = [*render(results), _conditions([results[name] for name in needed])]
            begin, end = f"<!-- {section}: begin -->", f"<!-- {section}: end -->"
            before, rest = PAGE.read_text().split(begin)
            PAGE.write_text("\n\n".join([before + begin, *parts, end + rest.split(end)[1]]))
            print(f"{parts[0]}\nupdated {PAGE}")
