"""Prints how much of an honest miner's counted work is paid, in jobs with default options."""

import argparse
import contextlib
import io
import json
import os
import pathlib
import subprocess
import sys
import tempfile

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "support"))

from cluster import STAND_IN
from pools import SCRIPT, Pool

from bench.bed.processes import server_with
from papilio import scores

TARGET = 0.98
MODELS = {
    "gpt2": "GPT-2 with dropout",
    "bert": "Masked language model",
    "images": "BatchNorm and random crops",
}
VARIANTS = {
    "CPU": {},
    "GradScaler": {"scaler": True, "half": True},
    "CUDA stand-in": {"device": "cuda"},
}
ROWS = {
    f"{title}, {variant}": {"model": model, **settings}
    for variant, settings in VARIANTS.items()
    for model, title in MODELS.items()
}
for _name, _options in (
    ("sparse", {"codec": "sparse"}),
    ("orthogonalize", {"orthogonalize": True}),
):
    ROWS[f"GPT-2 with dropout, {_name}"] = {"model": "gpt2", "options": _options}
ROWS["GPT-2 with rare tokens and weight decay"] = dict(
    model="gpt2", rare_tokens=8000, weight_decay=0.1, options={"audit_every": 10}
)
ROWS["GPT-2, a miner in bf16 that is four times as fast"] = dict(
    model="gpt2", seconds=0.12, options={"audit_every": 1}, of_miner={"seconds": 0, "bf16": True}
)
ROWS["Noise that is drawn on the GPU"] = dict(model="images", device="cuda", noise="device")
_LIMITED = {"max_steps": 250, "samples": 40_000}
ROWS["GPT-2, Trainer with max_steps"] = dict(_LIMITED, model="gpt2", loop="trainer", accumulate=2)
ROWS["Masked language model, Lightning with max_steps"] = dict(
    _LIMITED, model="bert", loop="lightning"
)
for _loop, _accumulate in (("trainer", 2), ("lightning", 1)):
    ROWS[f"A loss that depends on global_step, {_loop.title()}"] = dict(
        _LIMITED, model="gpt2", loop=_loop, by_step=True, accumulate=_accumulate
    )


def open_pool(folder, **settings):
    defaults = {"model": "images", "batch": 8, "samples": 4096, "seconds": 0.01}
    return Pool(folder, SCRIPT.with_name("paid_member.py"), **defaults | settings)


def train(pool, *miners):
    """Runs the job to its end. Returns each miner's counted and paid samples."""
    for miner in miners:
        pool.owner.wait(
            lambda m=miner: any(step["counts"] for step in m.reports("step")), "real work"
        )
    pool.release()
    for member in (pool.owner, *miners):
        assert member.ends() == 0
        assert not all(step["counts"] for step in member.reports("step")), "a trial has counted"
    assert not all(replay["trial"] for replay in pool.owner.reports("replay")), "no audit has run"
    with pool.at_home(pool.owner.host), contextlib.redirect_stdout(io.StringIO()) as output:
        scores.main([str(pool.owner.folder / "ledger"), "--json"])
    members = {member["name"]: member for member in json.loads(output.getvalue())["members"]}
    rows = [members[miner.name] for miner in miners]
    return [(row["samples"], row["samples"] - row["unverified"]) for row in rows]


def print_row(title):
    settings = dict(ROWS[title])
    of_miner = settings.pop("of_miner", {})
    if "device" in settings:  # importing transformers would initialize CUDA before the fork
        server_with("tests.support.stand_in")
    elif (model := settings["model"]) != "images":
        server_with(f"transformers.models.{model}.modeling_{model}")
    if loop := settings.get("loop"):
        server_with({"trainer": "transformers.trainer"}.get(loop, loop))
    with (
        tempfile.TemporaryDirectory() as folder,
        open_pool(pathlib.Path(folder), **settings) as pool,
    ):
        pool.owner.start()
        if settings.get("noise"):
            assert pool.owner.ends() and "draws random numbers on the GPU" in pool.owner.said
            print(f"| {title} | | The job is refused. | | |", flush=True)
            return True
        anna = pool.machine("anna", "miner", 0, **of_miner)
        ((counted, paid),) = train(pool, anna.start())
        replays = pool.owner.reports("replay")
        if loop:
            logs = pool.owner.reports("log")
            own_steps = sum(step["counts"] for step in pool.owner.reports("step"))
            assert own_steps == settings["max_steps"], "replays have used up steps"
            assert [log["step"] for log in logs] == list(range(1, own_steps + 1)), logs
            assert all(1 < abs(log["loss"]) < 6 for log in logs), (
                "a replay has entered the logged loss"
            )
        if paid < TARGET * counted:
            print(pool.transcript(), replays, file=sys.stderr)
    lowest = min(replays, key=lambda replay: replay["agreement"] - replay["mark"])
    closest = f"{lowest['agreement']:.2f} against {lowest['mark']:.2f}"
    print(
        f"| {title} | {counted} | {paid / counted:.1%} | {len(replays)} | {closest} |", flush=True
    )
    return paid >= TARGET * counted


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="runs only the rows that contain one of these")
    words = parser.parse_args().words or [""]
    titles = [title for title in ROWS if any(word in title for word in words)]
    on_gpu = []  # these need a fork server that has preloaded the stand-in
    if os.environ.get("LD_PRELOAD") != STAND_IN:
        on_gpu = [title for title in titles if "device" in ROWS[title]]
        print(
            "| Job | Counted samples | Paid | Trials and audits | Closest agreement and its mark |"
        )
        print("| --- | --- | --- | --- | --- |", flush=True)
    passed = [print_row(title) for title in titles if title not in on_gpu]
    if on_gpu:
        environment = os.environ | {"LD_PRELOAD": STAND_IN}
        passed.append(not subprocess.call([sys.executable, __file__, *on_gpu], env=environment))
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
