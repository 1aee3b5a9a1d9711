"""What is done to the victims while they are held in their phase, and the proof that it was done.

``strike`` runs when all victims are held; it lets go of them itself where they go on. ``heal`` runs
when the survivors are through with their rounds. Both add to ``evidence``; an AssertionError says
that the fault did not happen, which is a failed case whatever the ranks did.
"""

import contextlib
import pathlib
import signal
import threading
import time

from cases import WARM_BYTES
from cluster import wait_until
from patience import LONG_PATIENCE, SHORT_PATIENCE
from timing import pause

PATIENCE = 1.0
SHORT = 0.5  # patience of cases in which a second of absence is to be too long
ABSENCE = 1.0  # seconds
SLOW_RATE = "1mbit"
DROP_PERCENT = 2


class Fault:
    patience = PATIENCE
    hard = False  # the victims are gone at once, for everybody
    returns = False  # the victims take part again afterwards
    absent = True  # the victims may be missing in results
    reasons: tuple = ()  # that a report may give for them
    waits = True  # the others may have to wait for the victims once
    network = False
    store = "outside"
    absence = ABSENCE
    times_out = False  # the others go on only after the patience

    def __init__(self, case, plan):
        self.case, self.plan = case, plan
        self.evidence: dict = {}
        self.own: dict = {}  # options by rank
        self.environments: dict = {}  # further variables by rank

    answers = True  # the victims answer in the end
    told = False  # … that the others may have gone on without them
    longer = 0.0  # seconds on top until the others know who it is
    stays_slow = False  # the others may have to wait for the victims more than once
    again = 10.0  # seconds until everybody counts in every average again

    def tolerate_load(self) -> None:
        """Stretches the case for a busy machine, on which healthy ranks are late too."""
        self.patience = SHORT_PATIENCE if self.times_out else LONG_PATIENCE
        self.absence = 2 * SHORT_PATIENCE
        self.again = 30.0

    def arrange(self, job) -> None:
        """Before the first round."""

    def prepare(self, job) -> None:
        """Before the round that is hit, after the fault-free ones."""

    def rounds_of(self, rank: int, rounds: list) -> list:
        """What that rank runs from the round on that is hit."""
        return rounds

    def strike(self, job) -> None:
        raise NotImplementedError

    def heal(self, job) -> None:
        pass

    def check(self, job, results: dict, victims_results: dict) -> None:
        """Further proof, from what the ranks answered."""

    def afterwards(self, job, judge, base: float) -> None:
        """What comes after all that is judged otherwise; ``base`` as in judge.py."""

    def ends(self, rank: int) -> bool:
        """Does that rank enter no further round after an error?"""
        return rank in self.plan.victims

    def expects_error(self, rank: int, number: int) -> bool:
        """May that call (0: the one that is hit) end with an error?"""
        return self.told and rank in self.plan.victims

    def victim_limit(self) -> float:
        """Seconds that a call of a victim may take that answers. Who is cut off from all waits for
        three patiences until it believes it."""
        return 5 * self.patience + ABSENCE + self.longer


class Kill(Fault):
    hard, answers, reasons = True, False, ("dead",)

    def strike(self, job):
        for victim in self.plan.victims:
            job.ranks[victim].kill()
            assert job.ranks[victim].status == -signal.SIGKILL
            self.evidence[f"rank {victim}"] = "killed while held"


class KillRank0(Kill):
    store = "rank0"


class Exit(Fault):
    hard, answers, reasons = True, False, ("dead",)

    def strike(self, job):
        (victim,) = self.plan.victims
        job.hooks[victim].order("exit")
        status = job.ended(victim, 30)
        assert status == 7, f"it should have exited with 7, not {status}"
        self.evidence["exit status"] = status


class Leave(Fault):
    hard, reasons = True, ("left",)

    def strike(self, job):
        job.hooks[self.plan.victims[0]].order("leave")

    def expects_error(self, rank, number):
        return rank in self.plan.victims

    def check(self, job, results, victims_results):
        """It leaves between two steps of its engine: a tensor of one chunk may be through then."""
        ((victim, rounds),) = victims_results.items()
        assert job.ask(victim, "ASKED_TO_LEAVE") == [True], "it was not held when it left"
        assert not rounds[-1]["ok"], f"it went on after it had left: {rounds[-1]}"
        outcome = "complete" if rounds[0]["ok"] else rounds[0]["error"]
        self.evidence["destroy_process_group() while held"] = f"its own call: {outcome}"


def stopped(pid: int) -> bool:
    states = set()
    for task in pathlib.Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended.
            states.add((task / "stat").read_text().rpartition(")")[2].split()[0])
    return states == {"T"}


def stop(job, victim: int) -> None:
    job.ranks[victim].signal(signal.SIGSTOP)
    wait_until(lambda: stopped(job.ranks[victim].pid), what="SIGSTOP")
    job.hooks[victim].release()  # it reads that when it is continued


class Stop(Fault):
    answers = False
    times_out = True
    reasons = ("unreachable",)

    def strike(self, job):
        (victim,) = self.plan.victims
        stop(job, victim)
        self.evidence["stopped"] = "all threads in state T while held"

    def heal(self, job):
        assert stopped(job.ranks[self.plan.victims[0]].pid)


class StopShortly(Stop):
    patience, answers, told = SHORT, True, True

    def strike(self, job):
        super().strike(job)
        (victim,) = self.plan.victims
        self._timer = threading.Timer(self.absence, job.ranks[victim].signal, (signal.SIGCONT,))
        self._begin = time.monotonic()
        self._timer.start()

    def heal(self, job):
        self._timer.join()
        self.evidence["seconds stopped"] = round(time.monotonic() - self._begin, 2)
        assert not stopped(job.ranks[self.plan.victims[0]].pid)


class OverTcp(Fault):
    """The kernel may still have pages of the ranks when the fault comes (docs/adr/0033)."""

    def __init__(self, case, plan):
        super().__init__(case, plan)
        self.own = {rank: {"transport": "ucx"} for rank in range(case.ranks)}

    def prepare(self, job):
        sent = job.ask(self.plan.victims[0], "papilio.stats()['bytes']")
        assert sent["shm"]["sent"] == 0 and (self.case.small or sent["stream"]["sent"] > 0), sent
        self.evidence["bytes sent by streams before"] = sent["stream"]["sent"]


class KillOverTcp(OverTcp, Kill):
    pass


class StopShortlyOverTcp(OverTcp, StopShortly):
    pass


class Straggler(Fault):
    patience, told = SHORT, True
    times_out = True
    reasons = ("slow",)

    def rounds_of(self, rank, rounds):
        if rank not in self.plan.victims:
            return rounds
        return [rounds[0] | {"compute": self.absence}, *rounds[1:]]

    def strike(self, job):  # the hook is reached when it comes, a second late
        job.hooks[self.plan.victims[0]].release()

    def check(self, job, results, victims_results):
        (rounds,) = victims_results.values()
        behind = rounds[0]["begin"] - max(r[0]["begin"] for r in results.values())
        assert behind > self.absence / 2, f"it entered only {behind} s after the others"
        self.evidence["seconds late"] = round(behind, 2)


class TwoAtOnce(Fault):
    """One is killed, one stands still for ever, in the same moment."""

    answers = False
    times_out = True
    reasons = ("dead", "unreachable")

    def strike(self, job):
        killed, frozen = self.plan.victims
        job.ranks[killed].signal(signal.SIGKILL)
        stop(job, frozen)
        assert job.ranks[killed].wait() == -signal.SIGKILL
        self.evidence["at once"] = f"rank {killed} killed, rank {frozen} stopped, both held"


class WrongSchema(Fault):
    reasons = ("schema",)

    def tolerate_load(self):
        super().tolerate_load()
        self.patience = 15.0  # The coordinator may have to poll again, after a fifth of this.

    def rounds_of(self, rank, rounds):
        if rank not in self.plan.victims:
            return rounds
        return [rounds[0] | self.changed(rounds[0])]

    def ends(self, rank):
        return self.expects_error(rank, 0)

    @property
    def tie(self) -> bool:
        """One against one: an error for both."""
        return self.case.ranks == 2

    def changed(self, first: dict) -> dict:
        return {}

    def expects_error(self, rank, number):
        return self.tie or rank in self.plan.victims

    def strike(self, job):
        job.hooks[self.plan.victims[0]].release()

    def check(self, job, results, victims_results):
        (rounds,) = victims_results.values()
        error = rounds[0]
        assert error.get("error") == "SchemaMismatch", error
        assert error["untouched"], "its tensor was changed by a call that failed"
        assert error["mine"] != error["theirs"]
        self.evidence["error"] = f"{error['mine']} against {error['theirs']}"


class WrongNumel(WrongSchema):
    def changed(self, first):
        return {"numel": first["numel"] + 1}


class WrongDtype(WrongSchema):
    def changed(self, first):
        return {"dtype": "float64"}


class WrongFingerprint(WrongSchema):
    def __init__(self, case, plan):
        super().__init__(case, plan)
        everybody = {rank: {"fingerprint": "right"} for rank in range(case.ranks)}
        self.own = everybody | {plan.victims[0]: {"fingerprint": "wrong"}}


class Garbage(Fault):
    absent = False

    def prepare(self, job):
        known = [job.ask(rank, "aftermath()") for rank in (0, 1)]
        self._rejected = sum(known[0]["rejected"].values())
        addresses = [peer["address"] for peer in known[0]["peers"]]
        addresses[0] = known[1]["peers"][0]["address"]
        split = [text.rsplit(":", 1) for text in addresses]
        self._places = [(host, int(port)) for host, port in split]

    def strike(self, job):
        from test_stranger import strangers

        held = self.plan.victims[0]
        # The held rank answers nobody until it goes on: garbage for the others while it is held.
        self._open = [s for r, p in enumerate(self._places) if r != held for s in strangers(p)]
        job.hooks[held].release()
        self._open += strangers(self._places[held])
        self.evidence["strangers"] = len(self._open)

    def heal(self, job):
        for connection in self._open:
            with contextlib.suppress(OSError):
                connection.close()

        def counted() -> int:
            return sum(job.ask(0, "aftermath()")["rejected"].values()) - self._rejected

        self.evidence["counted by rank 0"] = wait_until(counted, what="rank 0's count of strangers")


class StoreKilled(Fault):
    absent = False
    store = "process"

    def strike(self, job):
        job.store_rank.kill()
        assert job.store_rank.status == -signal.SIGKILL
        self.evidence["store"] = "its process was killed while the rank was held"
        job.hooks[self.plan.victims[0]].release()


class LinkFault(Fault):
    """Of the victim's link. Whoever is cut off may be taken for slow, dead or unreachable."""

    network, stays_slow, told = True, True, True
    times_out = True
    reasons = ("slow", "dead", "unreachable")

    def arrange(self, job):
        (self.victim,) = self.plan.victims
        self._sent = job.network.sent(self.victim)

    def prepare(self, job):
        # The data of the rounds so far went through the link, so what hits it hits the transport.
        sent = job.network.sent(self.victim) - self._sent
        assert sent > WARM_BYTES // 2, f"only {sent} bytes went over the link"
        self.evidence["bytes over the link"] = sent
        peers = job.ask(self.victim, "aftermath()")["peers"]
        (lane,) = {peer["lane"] for peer in peers if peer["state"] != "self"}
        assert lane == "ucx tcp/eth0", lane
        self.evidence["lane"] = lane

    def strike(self, job):
        self.hit(job.network)
        job.hooks[self.victim].release()

    def heal(self, job):
        self.mend(job.network)


class SlowLink(LinkFault):
    longer = PATIENCE  # data that trickles is looked at for longer, and answers come late

    def hit(self, network):
        network.limit(self.victim, SLOW_RATE)

    def mend(self, network):
        waited = network.limited(self.victim)
        self.evidence["packets that waited"] = waited
        network.reset()
        assert waited > 0, "the limit was never reached"


class Dropping(LinkFault):
    directions = ("input", "output")
    rules = ("",)

    def hit(self, network):
        network.drop(self.victim, self.directions, self.rules)

    def mend(self, network):
        dropped = network.dropped()
        self.evidence["packets dropped"] = dropped
        assert sum(dropped.values()) > 0 and set(dropped) == set(self.directions), dropped


class StalledLink(Dropping):
    pass


class OneWay(Dropping):
    directions = ("output",)


class RandomDrop(Dropping):
    times_out = False
    # And the tenth one each way: chance alone may spare all where few are sent.
    rules = (f"numgen random mod 100 < {DROP_PERCENT}", "numgen inc mod 1000000 == 9")

    def mend(self, network):
        super().mend(network)
        network.reset()


class LinkDownAndUp(LinkFault):
    def hit(self, network):
        network.unplug(self.victim)
        assert not network.has_carrier(self.victim)
        self._begin = time.monotonic()

    def mend(self, network):
        left = self._begin + ABSENCE - time.monotonic()
        if left > 0:
            pause(left, why="the length of the outage")
        network.reset()
        self.evidence["seconds without carrier"] = round(time.monotonic() - self._begin, 2)
