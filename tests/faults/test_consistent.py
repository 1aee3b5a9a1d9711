"""mode="consistent": all that return from an average hold the same bits, whoever fails."""

import signal

import pytest
from cluster import Cluster, Zygote, wait_until
from patience import LONG_PATIENCE, SHORT_PATIENCE
from test_rejoin import Job, same
from timing import check_duration, pause

PATIENCE = SHORT_PATIENCE
OPTIONS = {"mode": "consistent", "patience": PATIENCE}
WITHOUT_TIMEOUT = OPTIONS | {"patience": LONG_PATIENCE}
# A replica: every average changes it, so a rank that once got other bits stays different for ever.
# It stays from one call to the next.
REPLICA = "torch.manual_seed(rank); torch.replica = torch.zeros(50_000)"
STEP = """
import hashlib
for _ in range({steps}):
    gradient = torch.randn(50_000) * (dist.get_rank() + 1)
    dist.all_reduce(gradient, op=dist.ReduceOp.AVG)
    torch.replica = torch.replica * 0.9 + gradient
result = hashlib.sha256(torch.replica.numpy().tobytes()).hexdigest()
"""


def kill_midway(ranks, victim: int, source_of) -> list:
    """Kills the victim between its steps 4 and 20 of 24, and returns the others' results.

    ``source_of(steps)`` is the program. The victim never makes the last four steps, so the kill
    cannot come too late.
    """
    announce = """\nprint('{"midway": true}', flush=True)\n"""
    halt = "\nimport signal; signal.pause()"
    others = [rank for rank in ranks if rank.rank != victim]
    for rank in others:
        rank.send("collective", source=source_of(24))
    ranks[victim].send("collective", source=source_of(4) + announce + source_of(16) + halt)
    assert ranks[victim].receive() == {"midway": True}
    ranks[victim].kill()
    answers = [rank.receive() for rank in others]
    assert all(answer["ok"] for answer in answers), answers
    return [answer["result"] for answer in answers]


def alike(hashes: list) -> bool:
    return len(set(hashes)) == 1


def test_a_rank_that_is_busy_for_long_is_waited_for():
    """It saves a checkpoint for two patiences; the others wait, and nobody drifts."""
    with Cluster(3, **OPTIONS) as ranks:
        ranks.run(REPLICA)
        assert alike(ranks.run(STEP.format(steps=5)))
        for rank in range(2):
            ranks[rank].send("collective", source=STEP.format(steps=5))
        pause(2 * PATIENCE, why="rank 2 is busy with something else")
        ranks[2].send("collective", source=STEP.format(steps=5))
        answers = [rank.receive() for rank in ranks]
        assert all(answer["ok"] for answer in answers), answers
        assert alike([answer["result"] for answer in answers])
        assert ranks.run("result = papilio.last_report().outcome") == ["complete"] * 3


@pytest.mark.parametrize("victim", [0, 2])
def test_a_killed_rank(victim):
    others = [rank for rank in range(4) if rank != victim]
    with Cluster(4, **WITHOUT_TIMEOUT) as ranks:
        ranks.run(REPLICA)
        assert alike(kill_midway(ranks, victim, lambda steps: STEP.format(steps=steps)))
        # It was killed in the middle: the last step was made without it, for that reason.
        blamed = ranks.run("result = papilio.last_report().blamed", ranks=others)
        assert blamed == [{str(victim): "dead"}] * 3


# Per step, what each kind of collective gave: the values in each tensor. Those of some steps
# are large enough to come in several parts.
EVERY_KIND = """
me, n = dist.get_rank(), dist.get_world_size()

def step(numel):
    out = []
    ops = dist.ReduceOp
    for op, value in ((ops.SUM, 10**me), (ops.MAX, me), (ops.BOR, 1 << me)):
        counts = torch.full((numel,), value)
        dist.all_reduce(counts, op=op)
        out.append(counts)
    parts = torch.empty(n * numel, dtype=torch.int64)
    dist.all_gather_into_tensor(parts, torch.full((numel,), me))
    out += parts.view(n, numel)
    for root in {roots}:
        told = torch.full((numel,), me, dtype=torch.float64)
        dist.broadcast(told, root)
        out.append(told)
    taken = [torch.empty(numel, dtype=torch.int32) for _ in range(n)] if me == {taker} else None
    dist.gather(torch.full((numel,), me, dtype=torch.int32), taken, {taker})
    out += taken or []
    total = torch.full((numel,), 10**me)
    dist.reduce(total, {taker})
    if me == {taker}:
        out.append(total)
    dist.barrier()
    return [each.unique().int().tolist() for each in out]

result = [step(100_000 if number % 4 == 0 else 3) for number in range({steps})]
"""


def expected(there: list) -> list:
    """The same for ranks 0 to 3. Sums are scaled, and in gathers the next rank substitutes."""
    who = [next(r % 4 for r in range(slot, slot + 4) if r % 4 in there) for slot in range(4)]
    total = round(4 * sum(10**rank for rank in there) / len(there))
    return [total, max(there), sum(1 << rank for rank in there), *who]


@pytest.mark.parametrize("victim", [0, 2])
def test_every_kind_of_collective_goes_on(victim):
    """Counts, flags, gathers and broadcasts, while a rank dies in the middle of one: exact, equal
    everywhere, and the dead rank's slot of a gather holds the next rank's input."""
    others = [rank for rank in range(4) if rank != victim]
    whole, without = expected([0, 1, 2, 3]), expected(others)
    with Cluster(4, substitute="warn", **WITHOUT_TIMEOUT) as ranks:
        results = kill_midway(
            ranks, victim, lambda steps: EVERY_KIND.format(steps=steps, taker=3, roots=[victim, 3])
        )
    told = [[[set(each) for each in step] for step in result] for result in results]
    first, last = ([next(iter(values)) for values in told[0][step][:7]] for step in (0, -1))
    assert (first, last) == (whole, without), "it died too early or too late"
    for of_one, of_another, of_taker in zip(*told, strict=True):
        assert of_one == of_another == of_taker[:9]
        for place, values in enumerate(of_one[:7]):
            assert values <= {whole[place], without[place]}
        assert all(len(values) == 1 for values in of_one[3:7]), "a piece of two ranks"
        # All of its root, or of the lowest one that is there.
        assert of_one[7] in ({victim}, {others[0]}) and of_one[8] == {3}
        for slot, values in enumerate(of_taker[9:13]):
            assert len(values) == 1 and (values == {slot} or slot == victim)
        assert of_taker[13] <= {whole[0], without[0]}


def test_a_stopped_rank_is_left_behind_and_told_so():
    with Cluster(3, **OPTIONS) as ranks:
        ranks.run(REPLICA + STEP.format(steps=5))
        ranks[0].signal(signal.SIGSTOP)
        assert alike(ranks.run(STEP.format(steps=5), ranks=[1, 2]))
        ranks[0].signal(signal.SIGCONT)
        assert ranks[0].call("collective", source=STEP.format(steps=1))["error"] == "Evicted"


@pytest.mark.parametrize(
    ("environment", "before"),
    [
        ({"TORCHELASTIC_RUN_ID": "none"}, ""),
        ({}, "dist.all_reduce(torch.ones(20), group=dist.new_group(group_desc='tp'))"),
        ({}, "dist.reduce_scatter_tensor(torch.ones(1), torch.ones(n))"),
    ],
    ids=["torchrun", "parts in another group", "shards"],
)
def test_a_stopped_rank_is_waited_for_where_its_loss_would_end_the_job(environment, before):
    with Cluster(3, environment=environment, **OPTIONS) as ranks:
        ranks.run(f"{REPLICA}\n{before}")
        ranks.run(STEP.format(steps=5))
        ranks[0].signal(signal.SIGSTOP)
        for rank in ranks:
            rank.send("collective", source=STEP.format(steps=5))
        for rank in (1, 2):
            said = [line for line in ranks[rank].errors if "waits for rank 0" in line]
            wait_until(lambda rank=rank: "waits for rank 0" in "".join(ranks[rank].errors))
            assert len(said) <= 1
        ranks[0].signal(signal.SIGCONT)
        answers = [rank.receive() for rank in ranks]
        assert all(answer["ok"] for answer in answers), answers
        assert alike([answer["result"] for answer in answers])
        line = next(line for line in ranks[1].errors if "waits for rank 0" in line)
        assert "may be stopped" in line and "papilio.attach()" in line


@pytest.mark.timing
@pytest.mark.parametrize("how", ["stopped", "busy"])
def test_who_can_come_back_costs_one_patience_and_has_equal_weights_again(how):
    """With attach(): nobody waits for longer, and it takes over the state of the others."""
    Zygote.get().load("trainer")
    with Cluster(3, **OPTIONS) as ranks:
        job = Job(ranks, "wrapped=True" + ", busy_timeout=0" * (how == "busy"))
        job.start()
        job.await_step(20)
        if how == "stopped":
            ranks[1].signal(signal.SIGSTOP)
        else:
            ranks.store.set("busy/1", str(3 * PATIENCE))
        begin = job.at(0)[0]
        job.await_step(begin + 50)
        if how == "stopped":
            ranks[1].signal(signal.SIGCONT)
        wait_until(lambda: job.at(0)[2] == job.at(1)[2] > 1, what="rank 1 in a view again")
        summaries = job.stop()
        assert same(summaries)
        assert [summary["received"] for summary in summaries] == [0, 1, 0]
        check_duration(max(summaries[0]["longest"], summaries[2]["longest"]), at_most=2 * PATIENCE)


def test_all_ranks_have_to_say_so():
    one = {"environments": [{"PAPILIO_MODE": "bounded"}, {}]}
    with pytest.raises(AssertionError, match="mode='bounded"), Cluster(2, **one):
        pass


PARTS = """
import papilio
{before}
dist.barrier()
print('{{"returned": true}}', flush=True)
while papilio.peers()[1].state != "dead":
    time.sleep(0.01)  # poll: until the death is known
got = torch.full((n * 100,), -1.0)
try:
    {call}
    result = "fine"
except papilio.PeerFailed as error:
    result = list(error.ranks)
"""
GATHER = "dist.all_gather_into_tensor(got, torch.ones(100))"
TELL = "dist.broadcast(got, 1)"
SHARDED = "dist.reduce_scatter_tensor(torch.ones(100), torch.ones(n * 100))"
EACH_TELLS = "for root in range(n): dist.broadcast(torch.ones(10), root)"


@pytest.mark.parametrize(
    ("before", "call", "outcome"),
    [("", GATHER, "fine"), ("", TELL, "fine"), (SHARDED, GATHER, [1]), (EACH_TELLS, TELL, [1])],
    ids=["gather", "broadcast", "gather of shards", "broadcast of parts"],
)
def test_nobody_substitutes_for_sharded_state(before, call, outcome):
    """Sharded models and optimizers show themselves by what they call."""
    with Cluster(3, substitute="warn") as ranks:
        for rank in ranks:
            rank.send("collective", source=PARTS.format(before=before, call=call))
        for rank in ranks:
            assert rank.receive()["returned"]
        ranks[1].kill()
        for rank in (ranks[0], ranks[2]):
            answer = rank.receive()
            assert answer["ok"] and answer["result"] == outcome, answer


def test_who_is_out_says_so_and_nobody_waits_for_its_messages():
    with Cluster(3, mode="bounded", patience=PATIENCE) as ranks:
        ranks.run(REPLICA + STEP.format(steps=5))
        ranks.run(STEP.format(steps=1), ranks=[0, 1])
        answer = ranks[0].call("collective", source="dist.recv(torch.ones(1), 2)")
        assert (answer["error"], answer["ranks"]) == ("PeerFailed", [2])
        wait_until(lambda: "was evicted from the group (slow)" in "".join(ranks[2].errors))


IN_THE_NEXT_VIEW = """
while papilio.last_report().view < 2:
    torch.job.step_boundary()
    dist.barrier()
parts = torch.empty(n, 200_000)
dist.all_gather_into_tensor(parts.view(-1), torch.full((200_000,), float(rank)))
result = [part.unique().tolist() for part in parts]
"""


def test_a_slot_without_a_process_gets_the_whole_part_of_the_next_rank():
    """Its chunks are made by all others, and nobody is blamed for them any more."""
    with Cluster(4, substitute="warn") as ranks:
        ranks.run(
            "model = torch.nn.Linear(1, 1)\n"
            "torch.job = papilio.attach(model, torch.optim.SGD(model.parameters()), hook=False)\n"
            "dist.barrier()"
        )
        ranks[1].kill()
        assert ranks.run(IN_THE_NEXT_VIEW, ranks=[0, 2, 3]) == [[[0], [2], [2], [3]]] * 3
