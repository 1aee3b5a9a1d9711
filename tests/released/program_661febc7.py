"""Trains on two ranks. ``stored-661febc7`` has what commit 661febc7 wrote in ``train(folder, 1)``,
and its ``resumed.json`` what that commit returned from a further ``train(folder, 2)``."""

import pathlib

import torch

import papilio
from papilio.admission import Applicant, Proven, Refused, anybody

SAMPLES = 12


def new_model(rows=1):
    model = torch.nn.Linear(SAMPLES, rows, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5, maximize=True)


def train_step(model, optimizer, batch):
    optimizer.zero_grad()
    loss = model(torch.eye(SAMPLES)[batch]).sum()
    loss.backward()
    optimizer.step()
    return loss


def train_synchronously(folder, epochs):
    net, optimizer = new_model()
    model = torch.nn.parallel.DistributedDataParallel(net)
    stored = {"checkpoint": folder / "attach", "keep": 1, "ledger": folder / "ledger.jsonl"}
    job = papilio.attach(model, optimizer, compare={"vocabulary": SAMPLES}, **stored)
    periodic_steps = []
    for _ in job.epochs(epochs):
        for batch in job.batches(torch.utils.data.DataLoader(range(SAMPLES), batch_size=2)):
            train_step(model, optimizer, batch)
            if job.every(2):
                periodic_steps.append(job.step)
    scores = [[score.samples, score.unverified] for score in job.scores()]
    job.close(well=True)
    return {"attach": net.weight.tolist(), "periodic": periodic_steps, "scores": scores}


def train_with_the_default_outer_step(folder, epochs):
    """Only finish() starts a round, so the result does not depend on the ranks' speed."""
    model, optimizer = new_model()
    stored = {"checkpoint": folder / "diloco", "keep": 1}
    job = papilio.DiLoCo(
        model, optimizer, every=100, codec="raw", compare={"vocabulary": SAMPLES}, **stored
    )
    while job.step < 4 * epochs:
        for _ in range(2):
            job.report_loss(train_step(model, optimizer, [job.step]))
        job.finish()
    job.close(well=True)
    return {"diloco": [round(weight, 3) for weight in model.weight[0].tolist()]}


def train_over_a_slow_link():
    model, optimizer = new_model(rows=SAMPLES)
    job = papilio.DiLoCo(model, optimizer, every="auto", codec="int2", orthogonalize=True)
    for _ in job.steps(12):
        train_step(model, optimizer, list(range(SAMPLES)))
    job.close(well=True)
    return {"learned": bool(model.weight.mean() > 0)}


def admit(applicant):
    if applicant.proof == "the password of our club":
        return anybody(applicant)
    if applicant.proof == "anna's signature":
        return Proven("anna")
    raise Refused("pass the club's password as --proof")


def admissions():
    answers = []
    for proof in ("the password of our club", "anna's signature", ""):
        try:
            answers.append(admit(Applicant("0" * 24, "ab" * 32, "192.0.2.2", "ben", proof)))
        except Refused as refusal:
            answers.append(str(refusal))
    return {"admissions": answers}


def train(folder, epochs):
    folder = pathlib.Path(folder)
    return {
        **train_synchronously(folder, epochs),
        **train_with_the_default_outer_step(folder, epochs),
        **train_over_a_slow_link(),
        **admissions(),
    }
