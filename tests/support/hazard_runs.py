"""Runs a program of hazard_program.py, and compares it with a replay in this process."""

import collections
import dataclasses
import json

import hazard_program
import pytest
from cluster import Cluster, Zygote
from hazard_program import MORE_STEPS, SAVE_EVERY, loss_of, new_net, new_optimizer
from patience import LONG_PATIENCE


def _run(program, run, folder):
    """Returns the results of the ranks that do not die."""
    Zygote.get().load("hazard_program")
    size = program.size_of(run)
    survivors = size if run else size - program.width_of(run)
    with Cluster(size, patience=LONG_PATIENCE) as ranks:
        try:
            for rank in ranks:
                rank.begin(hazard_program.main, dataclasses.asdict(program), run, str(folder))
            for victim in ranks.ranks[survivors:]:
                assert victim.wait(60) != 0
            return [rank.result(90) for rank in ranks.ranks[:survivors]]
        finally:
            print(*(line for rank in ranks for line in rank.errors), sep="")


def _expected_stop(program):
    """The words of the error that must end the first run, and the step from which it resumes."""
    if program.hazard == "broadcast":
        return "has lacked a rank", SAVE_EVERY
    last_good = (program.hazard_at - 1) // SAVE_EVERY * SAVE_EVERY
    if program.hazard == "nan_weight" and program.has_one_survivor:
        return f"-step-{last_good}. Check the data", last_good
    if program.hazard == "misread":
        return "must share their batch", last_good
    return None, None


def _expected_refusal(program):
    if program.edit == "regroup":
        return "Keep each parameter in its group"
    has_moved = (program.layout == "tp") != (program.next_layout == "tp")
    if has_moved and program.loop == "reader":
        return "Resume with that layout"
    return None


def _is_applied(program, step, batches, observed):
    """Only the steps around the death may go either way."""
    if step in program.skipped and (program.skip != "own" or set(batches) == {0}):
        return False
    is_skipped_by_reader = step in program.skipped and program.skip == "own"
    if step in program.bad_steps and not is_skipped_by_reader:
        return False
    if program.hazard == "broadcast" and step >= program.dies_at:
        return False
    if step == program.hazard_at and program.hazard in ("nan_weight", "flip"):
        return False
    return observed if program.dies_at - 1 <= step <= program.dies_at else True


def _replay_run(program, run, log, steps, net, optimizer):
    batches = collections.defaultdict(dict)
    observed = {}
    for entry in (entry for entry in log if entry["run"] == run):
        if entry["kind"] == "batch":
            known = batches[entry["step"]].setdefault(entry["stream"], entry["ids"])
            assert known == entry["ids"] or entry["step"] not in steps, entry
        elif entry["kind"] == "update" and entry["rank"] == 0:
            observed[entry["of"]] = entry["applied"]
    offset = 0.5 if program.hazard == "broadcast" and not run else 0.0
    for step in steps:
        if not run and program.hazard in ("nan_weight", "flip") and step > program.hazard_at:
            del batches[step][0]  # the host whose weights were damaged is excluded for four steps
        if run or _is_applied(program, step, batches[step], observed.get(step)):
            for stream, ids in batches[step].items():
                if run or not (program.skip == "own" and step in program.skipped and stream == 0):
                    (loss_of(net, ids, offset) / len(batches[step])).backward()
            optimizer.step()
            optimizer.zero_grad()
    return [sample for step in steps for ids in batches[step].values() for sample in ids]


def _replay(program, log, resumed):
    """Returns the final weights, and the samples in the order in which they were dealt."""
    first = new_net(program.edit, 0)
    optimizer = new_optimizer(first, program.edit, 0)
    samples = _replay_run(program, 0, log, range(resumed), first, optimizer)
    states = {name: optimizer.state.get(parameter) for name, parameter in first.named_parameters()}
    second = new_net(program.edit, 1)
    second.load_state_dict(first.state_dict())
    optimizer = new_optimizer(second, program.edit, 1)
    for name, parameter in second.named_parameters():
        for key, value in (states[name] or {}).items():
            optimizer.state[parameter][key] = value if key == "step" else value.to(parameter.dtype)
    samples += _replay_run(program, 1, log, range(resumed, resumed + MORE_STEPS), second, optimizer)
    return {name: p.flatten().tolist() for name, p in second.named_parameters()}, samples


def _check_positions(program, log, resumed):
    """A backup may lag behind, but never behind the checkpoint that precedes the death."""
    survivors = program.size_of(0) - program.width_of(0)
    for entry in log:
        if (entry["kind"], entry["run"]) != ("start", 1) or entry["rank"] >= program.size_of(0):
            continue
        if entry["rank"] < survivors or resumed <= program.dies_at:
            assert entry["position"] == resumed, entry
        else:
            assert 1 <= entry["position"] <= program.dies_at, entry


def check(program, folder):
    """Returns "matched" or "refused"."""
    words, resumed = _expected_stop(program)
    for result in _run(program, 0, folder):
        assert words in result.get("error", "") if words else "error" not in result, result
    results = _run(program, 1, folder)
    if refusal := _expected_refusal(program):
        assert all(refusal in result.get("error", "") for result in results), results
        return "refused"
    assert not any("error" in result for result in results), results
    log = [json.loads(line) for line in (folder / "log").read_text().splitlines()]
    (start,) = {entry["step"] for entry in log if (entry["kind"], entry["run"]) == ("start", 1)}
    if resumed is None:
        assert start == hazard_program.FIRST_END + 1
    else:  # a skipped step delays the checkpoint that is due in it
        assert resumed <= start <= program.hazard_at
    weights, samples = _replay(program, log, start)
    tolerance = 1e-5 if program.edit == "dtype" else 1e-10
    for result in results:
        for name, values in weights.items():
            assert result["weights"][name] == pytest.approx(values, abs=tolerance), name
    draws = {(result["stream"], result["draw"]) for result in results}
    assert len(draws) == len({draw for _, draw in draws}) == len({stream for stream, _ in draws})
    if program.loop == "reader":
        _check_positions(program, log, start)
    else:
        assert len(samples) == len(set(samples)), "a sample was dealt twice"
    return "matched"
