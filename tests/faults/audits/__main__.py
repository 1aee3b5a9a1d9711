"""Audits four healthy ranks through kills, and measures what clipping and audits cost.

The exit status is 1 if an audit fails, or if the cost exceeds 5% of the time or 1% of a loss.
"""

import argparse
import pathlib
import signal
import statistics
import sys
import tempfile

HERE = pathlib.Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[1] / "support"))
from cluster import Cluster, Zygote  # noqa: E402

PROGRAM = f"import sys; sys.path.append({str(HERE)!r}); import healthy; result = healthy."
ENVIRONMENT = {"PAPILIO_CODEC": "int8"}
TIMEOUT = 1800


def soak(steps: int, ledger: str) -> bool:
    deaths = [steps * (rank + 1) // 5 for rank in range(4)]
    source = f"{PROGRAM}soak{steps, ledger, deaths}"
    with Cluster(4, environment=ENVIRONMENT) as ranks:
        for rank in ranks:
            rank.send("collective", source=source)
        for victim in range(4):
            assert ranks[victim].wait(TIMEOUT) == -signal.SIGKILL, ranks[victim].errors
            ranks.restart(victim)
            ranks[victim].send("collective", source=source)
        answers = [rank.receive(TIMEOUT) for rank in ranks]
        doubts = [line for rank in ranks for line in rank.errors if "audit" in line]
    first = answers[0].get("result")
    assert first and all(answer.get("result") == first for answer in answers), answers
    print(f"{steps} steps and 4 kills: {first}", *doubts)
    return first["audits"] > 0 and not (first["convicted"] or first["failed audits"] or doubts)


def cost(steps: int, ledger: str, batch: int) -> bool:
    with Cluster(4, environment=ENVIRONMENT) as ranks:
        results = ranks.run(f"{PROGRAM}cost{steps, ledger, batch}", timeout=TIMEOUT)
    limits = {
        "ms per step": 0.05,
        "CPU ms per step": 0.05,
        "held-out loss": 0.01,
        "the same on rank 3's text": 0.01,
    }
    passed = True
    for (name, limit), *pairs in zip(limits.items(), *results, strict=True):
        plain, audited = map(statistics.mean, zip(*pairs, strict=True))
        print(f"{name}: {plain:.4g} plain, {audited:.4g} audited ({audited / plain - 1:+.2%})")
        passed &= audited <= plain * (1 + limit)
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=10_000, help="with kills; 0 skips them")
    parser.add_argument("--cost-steps", type=int, default=1200, help="0 skips the comparison")
    parser.add_argument("--batch", type=int, default=1024, help="per rank, in the comparison")
    flags = parser.parse_args()
    Zygote.get().load("scripts")
    with tempfile.TemporaryDirectory() as folder:
        ENVIRONMENT["PAPILIO_HOME"] = folder
        healthy = not flags.steps or soak(flags.steps, f"{folder}/soak")
        cheap = not flags.cost_steps or cost(flags.cost_steps, f"{folder}/cost", flags.batch)
    return 0 if healthy and cheap else 1


if __name__ == "__main__":
    sys.exit(main())
