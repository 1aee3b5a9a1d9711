"""Quantized layers and tensor subclasses travel, and what cannot is named in the first step."""

import pytest
import torch
from cluster import Cluster
from quantized import (
    ExtraKeys,
    Momentum8bit,
    Opaque,
    Registered,
    Unregistered,
    Wrapped,
    around,
    check_rejoin_and_resume,
    outputs,
)
from scripts import await_line
from test_state_kinds import Holder, transfer

from papilio._state.replica import Replica
from papilio._state.snapshot import Snapshot, unpack

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]


@pytest.mark.parametrize("kind", ["attach", "DiLoCo"])
def test_a_rejoin_and_a_resume_give_the_values_of_the_job(kind, tmp_path):
    # DDP cannot broadcast a wrapper, so the check has to find the other base.
    check_rejoin_and_resume("quantized.stand_ins", kind, tmp_path, init_sync=False)


def test_ddp_does_not_mix_two_bases_and_the_check_repairs_a_scale():
    source = """
from quantized import *
torch.manual_seed(rank > 0)
model, optimizer = extra_keys()
wrapped = nn.parallel.DistributedDataParallel(model)
job = papilio.attach(wrapped, optimizer)
for step in job.steps(6):
    if (rank, step) == (0, 2):
        model[1].weight.scales.offset += 1e-3
    train(wrapped, optimizer, step)
torch.manual_seed(0)
result = [frozen_outputs(model) == frozen_outputs(extra_keys()[0]), job.states_received]
"""
    with Cluster(3) as ranks:
        assert ranks.run(source) == [[True, 1], [True, 0], [True, 0]]
        await_line(ranks[0], "differed from the others in 1.weight.scales.offset")


def replica(base, *others, kind=Registered, say=print):
    model, trained = around(base, 4)
    made = Replica(model, [Momentum8bit(trained, kind)], others, [], say)
    made.discover()
    return made


def step(one):
    one.model(torch.ones(8)).sum().backward()
    one.optimizers[0].step()


def test_another_quantized_module_travels_too():
    theirs, ours = (torch.nn.Sequential(ExtraKeys(8), Wrapped(8)) for _ in range(2))
    expected = outputs(theirs)
    transfer(replica(Wrapped(4), theirs), replica(Wrapped(4), ours))
    assert outputs(ours) == expected


def test_a_scale_that_cannot_be_loaded_is_an_error():
    class Hides(torch.nn.Linear):
        def _save_to_state_dict(self, destination, prefix, keep_vars):
            super()._save_to_state_dict(destination, prefix, keep_vars)
            destination[f"{prefix}factor"] = torch.tensor(self.factor)

    theirs, ours = Hides(4, 4), Hides(4, 4)
    theirs.factor = ours.factor = 2.0
    transfer(replica(theirs), replica(ours))
    ours.factor = 3.0
    with pytest.raises(ValueError, match=r"1\.factor has other values here"):
        transfer(replica(theirs), replica(ours))


@pytest.mark.parametrize("layer", [ExtraKeys, Wrapped])
def test_a_plain_weight_is_not_loaded_into_a_quantized_one(layer):
    with pytest.raises(ValueError, match=r"models differ in 1\.weight"):
        transfer(replica(torch.nn.Linear(4, 4, bias=False)), replica(layer(4)))


def test_a_description_creates_only_registered_subclasses():
    packed = Snapshot({"x": Registered(torch.ones(2), torch.ones(1), "nf4")}).pack()
    made = unpack(packed).get("x")
    assert (type(made), made.label, made.codes.tolist()) == (Registered, "nf4", [1, 1])
    with pytest.raises(ValueError, match="add_safe_globals"):
        unpack(packed.replace(b":Registered", b":Unregistered")).get("x")


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: Opaque.of(torch.ones(2)), "Opaque without __tensor_flatten__"),
        (lambda: torch.empty(2, device="meta"), "tensor on the meta device"),
        (lambda: torch.eye(2).to_mkldnn(), "tensor with the layout"),
    ],
)
def test_an_opaque_tensor_is_an_error_only_if_the_job_needs_it(make, text):
    lines = []
    one = replica(Wrapped(4), Holder(make()), say=lines.append)
    one.try_out()
    assert f"could NOT rejoin: Holder_0.value is a {text}" in lines[0]
    with pytest.raises(ValueError, match=text):
        transfer(one, replica(Wrapped(4), Holder(make())))
    one.expects_joins = True
    with pytest.raises(ValueError, match=f"new members: on rank 0, Holder_0.value is a {text}"):
        one.try_out()


def test_what_a_resume_could_not_create_is_an_error_only_with_checkpoints():
    lines, early, late = [], Holder(Holder(1)), Holder()
    one = replica(Wrapped(4), early, late, kind=Unregistered, say=lines.append)
    one.has_checkpoints = True
    one.try_out()
    step(one)
    with pytest.raises(ValueError, match=r"state\.0\.momentum .*globals\(\[Unregistered\]\)"):
        one.try_out()
    late.value = Holder(2)
    with pytest.raises(ValueError, match=r"checkpoints: on rank 0, Holder_1\.value .* not created"):
        one.try_out()
    one.has_checkpoints = False
    one.try_out()
    assert lines == []


def test_diloco_begins_with_the_same_scales():
    source = """
from quantized import *
torch.manual_seed(0)
model, optimizer = extra_keys()
expected = outputs(model)
model[1].weight.scales.offset += rank
papilio.DiLoCo(model, optimizer)
result = outputs(model) == expected
"""
    with Cluster(2) as ranks:
        assert ranks.run(source) == [True, True]


@pytest.mark.parametrize("kind", ["attach", "DiLoCo"])
def test_a_job_with_checkpoints_stops_after_its_first_step(kind, tmp_path):
    source = f"""
from quantized import *
model, trained = around(ExtraKeys(4), 4)
optimizer = Momentum8bit(trained, Unregistered)
job = papilio.{kind}(model, optimizer, checkpoint={str(tmp_path)!r})
for step in job.steps(9):
    assert step == 0
    train(model, optimizer, step)
"""
    with Cluster(1) as ranks:
        (answer,) = ranks.all("collective", source=source)
    assert answer["error"] == "ValueError" and "on rank 0, optimizer_0" in answer["text"], answer
