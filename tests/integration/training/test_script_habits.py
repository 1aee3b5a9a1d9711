"""The habits of public training scripts, in a job-driven loop and through a fault."""

import copy
import math
import os
import shutil
import signal
import sys
import time

import pytest
import tiers
import torch
import torch.distributed as dist
from cluster import Cluster, wait_until
from paths import TESTS
from torch.utils.data import DataLoader, DistributedSampler

import papilio

pytestmark = pytest.mark.timeout(120)

SAMPLES = 72


def new_training(width=SAMPLES):
    plain = torch.nn.Linear(width, 1, bias=False)
    torch.nn.init.zeros_(plain.weight)
    model = torch.nn.parallel.DistributedDataParallel(plain)
    return model, torch.optim.SGD(model.parameters(), lr=1.0, maximize=True)


def train_on(model, optimizer, batch=(0,)):
    optimizer.zero_grad()
    model(torch.eye(SAMPLES)[list(batch)]).sum().backward()
    optimizer.step()


def split_loader():
    return DataLoader(range(SAMPLES), 2, sampler=DistributedSampler(range(SAMPLES)))


def die(rank, now):
    if now and dist.get_rank() == rank:
        os.kill(os.getpid(), signal.SIGKILL)


def survive(ranks, victim, function, *arguments):
    """Returns the survivors' results."""
    for rank in ranks:
        rank.begin(function, *arguments)
    assert ranks[victim].wait(90) == -signal.SIGKILL
    return [rank.result(90) for rank in ranks if rank.rank != victim]


def await_line(rank, text):
    return wait_until(lambda: [line for line in rank.errors if text in line], what=text)


def follow_schedules():
    model, optimizer = new_training()
    loader = split_loader()
    cycle = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1.0, total_steps=3 * len(loader))
    job = papilio.attach(model, optimizer, cycle)
    rows = []
    for epoch in job.epochs(3):
        batches = job.batches(loader)
        for batch in batches:
            group = optimizer.param_groups[0]
            rows.append([epoch + job.progress, group["lr"], group["momentum"], len(batches)])
            train_on(model, optimizer, batch.tolist())
            cycle.step()
            die(2, job.step == 5)
    return rows, cycle.last_epoch


def test_a_schedule_ends_with_the_data():
    with Cluster(3, patience=5.0) as ranks:
        (rows, count), other = survive(ranks, 2, follow_schedules)
    optimizer = torch.optim.SGD([torch.zeros(1)])
    cycle = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1.0, total_steps=36)
    planned = []
    for _ in range(36):
        planned.append([optimizer.param_groups[0][name] for name in ("lr", "momentum")])
        optimizer.step()
        cycle.step()
    assert other == [rows, count] and len(rows) > 48 and count in (35, 36)
    for progress, rate, momentum, length in rows:
        assert abs(planned.index([rate, momentum]) - 12 * progress) < 2 and length == 12


def stop_at_the_planned_step():
    model, optimizer = new_training()
    loader = split_loader()
    rare = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    job = papilio.attach(model, optimizer, rare)
    for _ in job.epochs(2):
        for batch in job.batches(loader):
            train_on(model, optimizer, batch.tolist())
            if job.every(2):
                rare.step()
            die(2, job.step == 3)
            if job.step >= 2 * len(loader):
                break
    return rare.last_epoch


def test_a_rare_scheduler_is_left_alone_and_an_early_break_is_named():
    with Cluster(3, patience=5.0) as ranks:
        assert survive(ranks, 2, stop_at_the_planned_step) == [12, 12]
        await_line(ranks[0], "has left epoch 1 before its data has ended")


def keep_the_best(folder, death):
    losses = {3: 3.0, 6: 1.0, 9: 2.0, 12: 2.5}
    model, optimizer = new_training()
    job = papilio.attach(model, optimizer, checkpoint=folder)
    saved = []
    for _ in job.steps(13):
        train_on(model, optimizer)
        if job.step == death and dist.get_rank():  # no step has shown the loss yet
            wait_until(lambda: papilio.leader() == 1, what="a new leader")
        evaluates = job.step in losses and dist.get_rank() == papilio.leader()
        if evaluates and losses[job.step] < job.values.get("best", math.inf):
            saved.append(job.step)
            job.values["best"] = torch.tensor(losses[job.step])
        die(0, job.step == death)
    return saved, dict(job.values)


@pytest.mark.parametrize("death", tiers.cases([6, 7], quick=[7], ci=[6]))
def test_a_new_leader_knows_the_best_loss(death, tmp_path):
    with Cluster(3, patience=5.0) as ranks:
        assert survive(ranks, 0, keep_the_best, str(tmp_path), death) == [[[], {"best": 1.0}]] * 2
    with Cluster(1) as ranks:
        assert ranks.apply(keep_the_best, str(tmp_path), None) == [[[], {"best": 1.0}]]


def test_a_new_leader_knows_the_best_loss_over_links(tmp_path):
    with Cluster(3, transport="tls", patience=5.0) as ranks:
        assert survive(ranks, 0, keep_the_best, str(tmp_path), 6) == [[[], {"best": 1.0}]] * 2


def note_and_die(folder):
    model, optimizer = new_training()
    job = papilio.attach(model, optimizer, checkpoint=folder)
    for _ in job.steps(4):
        train_on(model, optimizer)
        if job.step == 2 and dist.get_rank() == 0:
            job.values["best"] = 1.0
        die(0, job.step == 2)


def stored_values(folder):
    return dict(papilio.attach(*new_training(), checkpoint=folder).values)


@pytest.mark.nightly
def test_a_checkpoint_has_a_lost_member_s_values_that_nobody_has_read(tmp_path):
    with Cluster(3, patience=5.0) as ranks:
        survive(ranks, 0, note_and_die, str(tmp_path))
    with Cluster(1) as ranks:
        assert ranks.apply(stored_values, str(tmp_path)) == [{"best": 1.0}]


def test_the_stored_sample_has_its_values(tmp_path):
    folder = shutil.copytree(TESTS / "released/checkpoints/format-6", tmp_path / "saved")
    with Cluster(1) as ranks:
        assert ranks.apply(keep_the_best, str(folder), None) == [[[], {"best": 1.0}]]


def write_values():
    model, optimizer = new_training()
    job = papilio.attach(model, optimizer)
    errors = []
    for key, value in ((1, 1), ("a", {}), ("a", torch.ones(2)), ("a", "x" * 70_000)):
        try:
            job.values[key] = value
        except (TypeError, ValueError) as error:
            errors.append(type(error).__name__)
    job.values["gone"] = 1
    for step in job.steps(2):
        job.values.update({"shared": [step, dist.get_rank()], f"own {dist.get_rank()}": math.inf})
        train_on(model, optimizer)
    del job.values["gone"]
    train_on(model, optimizer)
    return errors, dict(job.values)


def test_the_lowest_rank_prevails_in_values_and_bad_ones_are_refused():
    values = {"shared": [1, 0], "own 0": math.inf, "own 1": math.inf}
    with Cluster(2) as ranks:
        assert ranks.apply(write_values) == [[["TypeError"] * 3 + ["ValueError"], values]] * 2


def update_an_ema(on_all_ranks):
    model, optimizer = new_training()
    ema = copy.deepcopy(model.module)
    job = papilio.attach(model, optimizer, ema)
    for _ in job.steps(4):
        train_on(model, optimizer)
        if on_all_ranks or dist.get_rank() == 0:
            ema.weight.data.lerp_(model.module.weight, 0.5)
    job.close()
    os.write(2, b"the end\n")


@pytest.mark.parametrize("on_all_ranks", [True, False])
def test_an_object_that_differs_between_members_is_named(on_all_ranks):
    with Cluster(2) as ranks:
        ranks.apply(update_an_ema, on_all_ranks)
        await_line(ranks[0], "the end")
        assert ("the Linear of rank 1 differs" in "".join(ranks[0].errors)) != on_all_ranks


class Shadow:
    """An EMA of all tensors of a model, which is no module."""

    def __init__(self, net):
        self.tensors = [one.clone() for one in net.state_dict().values() if one.is_floating_point()]

    def state_dict(self):
        return {"tensors": self.tensors}

    def load_state_dict(self, state):
        self.tensors = state["tensors"]

    def update_parameters(self, net):
        for own, new in zip(self.tensors, Shadow(net).tensors, strict=True):
            own.lerp_(new, 0.5).mul_(1 + 1e-6 * dist.get_rank())  # hosts may round differently


def save_emas(folder, total, stale=None):
    """The EMAs begin with other weights on each rank, and have running statistics."""
    torch.manual_seed(dist.get_rank())
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
    emas = [torch.optim.swa_utils.AveragedModel(net, use_buffers=True), Shadow(net)]
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    job = papilio.attach(model, optimizer, *emas, checkpoint=folder, save_every=4)
    first, error = job.step, ""
    try:
        for step in job.steps(total):
            optimizer.zero_grad()
            (model(torch.randn(8, 4)) - torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
            for ema in emas:
                if dist.get_rank() == 0 or step < 2 or type(ema).__name__ != stale:
                    ema.update_parameters(net)
    except papilio.Diverged as raised:
        error = str(raised)
    job.close()
    return first, job.step, error


@pytest.mark.parametrize(("stale", "total", "stop"), [("AveragedModel", 9, 4), ("Shadow", 3, 3)])
def test_a_job_whose_emas_differ_saves_and_stops(stale, total, stop, tmp_path):
    with Cluster(2) as ranks:
        for _, last, error in ranks.apply(save_emas, str(tmp_path), total, stale):
            assert last == stop and f"the {stale} of rank 1 differs" in error
    with Cluster(2) as ranks:
        assert ranks.apply(save_emas, str(tmp_path), 9) == [[stop, 9, ""]] * 2


def test_emas_may_differ_at_the_start_by_rounding_and_in_their_statistics(tmp_path):
    with Cluster(2) as ranks:
        assert ranks.apply(save_emas, str(tmp_path), 9) == [[0, 9, ""]] * 2


def work_between_steps(sign):
    model, optimizer = new_training()
    job = papilio.attach(model, optimizer)
    for step in job.steps(12):
        if step == 6 and dist.get_rank() == 0:
            if sign == "leader":
                papilio.leader()
            elif sign == "save":
                optimizer.state_dict()
            elif sign == "forward":
                with torch.no_grad():
                    model(torch.ones(SAMPLES))
            model.train(sign != "eval")
            time.sleep(5)  # input: the duration of an evaluation or a save
            model.train()
        train_on(model, optimizer)
    return job.states_received > 0


@pytest.mark.parametrize(
    "sign",
    tiers.cases(["leader", "eval", "save", "forward", "none"], ci=["leader", "eval", "none"]),
)
def test_a_rank_that_evaluates_or_saves_is_waited_for(sign):
    with Cluster(3, patience=2.0) as ranks:
        assert ranks.apply(work_between_steps, sign)[0] == (sign == "none")


def evaluate_after_a_death():
    model, optimizer = new_training()
    job = papilio.attach(model, optimizer)
    for step in job.steps(6):
        train_on(model, optimizer)
        die(0, step == 2)
    with papilio.live_world() as is_leader:
        share = list(DistributedSampler(range(SAMPLES), shuffle=False))
        total = torch.tensor([sum(share), len(share)])
        dist.all_reduce(total)
        inside = [is_leader, dist.get_rank(), papilio.leader(), total.tolist()]
    os.write(2, b"the end\n")
    return inside, dist.get_rank()


def test_the_live_world_is_exact():
    total = [sum(range(SAMPLES)), SAMPLES]
    with Cluster(3, patience=5.0) as ranks:
        results = survive(ranks, 0, evaluate_after_a_death)
        await_line(ranks[1], "the end\n")
        assert "the loop has ended without rank 0" in "".join(ranks[1].errors)
    assert results == [[[True, 0, 0, total], 1], [[False, 1, 0, total], 2]]


def enter_the_live_world_and_train():
    with papilio.live_world() as is_leader:
        inside = [is_leader, dist.get_rank(), papilio.leader()]
    model, _ = new_training(width=2)
    try:
        model(torch.ones(2)).sum().backward()
    except RuntimeError as error:
        return inside, dist.get_rank(), "was restarted while the others went on" in str(error)
    return inside, dist.get_rank(), False


def test_a_restarted_rank_0_neither_leads_nor_trains_a_tiny_model_alone():
    with Cluster(2) as ranks:
        ranks[0].kill()
        ranks.restart(0)
        assert ranks.apply(enter_the_live_world_and_train, ranks=[0]) == [[[False, 1, 0], 0, True]]


def continue_a_wrapped_loader(folder):
    sys.path.insert(0, str(TESTS / "released"))
    import program_76d0ad28

    return program_76d0ad28.train_with_a_wrapper(folder, stop=None)


def test_an_epoch_that_read_a_wrapper_as_a_stream_ends_that_way(tmp_path):
    folder = shutil.copytree(TESTS / "released/checkpoints/format-5-wrapper", tmp_path / "saved")
    with Cluster(2) as ranks:
        assert ranks.apply(continue_a_wrapped_loader, str(folder)) == [[1.0] * 12] * 2
        await_line(ranks[0], "resumes at step 1")
