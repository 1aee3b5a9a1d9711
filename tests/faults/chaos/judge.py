"""What must hold after every case, whatever was injected. Each finding is one line of text.

Values are judged inside the ranks, element by element, by the oracle of their own report. Here it
is judged whether the reports say what the fault allows, who is blamed, and how long the calls took.
"""

from cases import Case, Plan

SLACK = 1.0  # seconds beyond what the deadlines say, as in tests/faults
AFTER = 0.5  # of a round after the fault
ROUNDS = 4  # the one that is hit, and those after it
BASE = 3  # x what such a round takes without faults on this machine, now


class Judge:
    def __init__(self, case: Case, plan: Plan, fault, base: float, timed: bool = True):
        self.timed = timed  # Durations mean something only on an idle machine.
        self.case, self.plan, self.fault, self.base = case, plan, fault, base
        self.victims = set(plan.victims) if fault.absent else set()
        self.healthy = set(range(case.ranks)) - self.victims
        self.findings: list = []

    def found(self, rank: int, what: str) -> None:
        self.findings.append(f"rank {rank}: {what}")

    def limit(self, number: int, victim: bool) -> float:
        """Seconds that the call may take, from the fault on; round 0 is the one that is hit."""
        base = BASE * self.base
        if not (self.fault.absent and self.fault.waits):
            return base + AFTER
        if victim:
            return self.fault.victim_limit() + SLACK + base
        if self.fault.hard:
            return base + (SLACK if number == 0 else AFTER)
        return base + self.fault.patience + self.fault.longer + SLACK

    def together(self) -> float:
        """Seconds for all rounds."""
        return ROUNDS * BASE * self.base + self.fault.patience + self.fault.longer + SLACK

    def equal(self, results: dict) -> None:
        """All that return hold the same bits; not who hears later that it was out by then."""
        for number in range(ROUNDS):
            bits = {
                rank: rounds[number]["crc"]
                for rank, rounds in results.items()
                if len(rounds) > number and all(got["ok"] for got in rounds)
            }
            if len(set(bits.values())) > 1:
                self.findings.append(f"round +{number}: not the same bits everywhere: {bits}")

    def rounds(self, rank: int, rounds: list, struck: float) -> None:
        victim = rank in self.victims
        for number, got in enumerate(rounds):
            seconds = got["end"] - max(got["begin"], struck)
            limit = self.limit(number, victim)
            if self.timed and seconds > limit:
                self.found(rank, f"round +{number} took {seconds:.2f} s, {limit:.2f} allowed")
            if not got["ok"]:
                if not self.fault.expects_error(rank, number):
                    self.found(rank, f"round +{number}: {got['error']}: {got['text']}")
                continue
            if got["wrong"]:
                self.found(rank, f"round +{number}: {got['wrong']} wrong elements")
            if not victim:
                self.report(rank, number, got)
        if self.timed and not victim and not self.fault.stays_slow:
            self.once(rank, rounds, struck)

    def once(self, rank: int, rounds: list, struck: float) -> None:
        """Somebody who stands still costs one patience."""
        took = [max(0.0, r["end"] - max(r["begin"], struck)) for r in rounds]
        if sum(took) > self.together():
            words = ", ".join(f"{seconds:.2f}" for seconds in took)
            self.found(rank, f"its rounds took {words} s, {self.together():.2f} allowed in all")

    def report(self, rank: int, number: int, got: dict) -> None:
        report = got["report"]
        for blamed, reason in report["blamed"].items():
            if int(blamed) not in self.victims or reason not in self.fault.reasons:
                self.found(rank, f"round +{number} blames rank {blamed} ({reason})")
        for chunk in report["chunks"]:
            self.chunk(rank, number, chunk)
        # A result may come a moment before the news of why somebody is not in it.
        missing = set(map(int, report["blamed"])) | set(report["late"])
        if self.fault.hard and number > 0 and missing != self.victims:
            self.found(rank, f"round +{number} does not say who is missing: {missing}")

    def chunk(self, rank: int, number: int, chunk: dict) -> None:
        where = f"round +{number} [{chunk['start']}, {chunk['stop']}) {chunk['source']}"
        if chunk["source"] == "local":
            self.found(rank, f"{where}: kept the local value")
        missing = self.healthy - set(chunk["contributors"])
        if missing:
            self.found(rank, f"{where}: without {sorted(missing)}, which are well")
        if self.fault.hard and number > 0 and self.victims & set(chunk["contributors"]):
            self.found(rank, f"{where}: a rank that is gone contributed")

    def aftermath(self, rank: int, thinks: dict) -> None:
        for event in thinks["events"]:
            if event["kind"] != "fallback" and event["rank"] not in self.victims:
                self.found(rank, f"event against a healthy rank: {event}")
        for entry in thinks["blacklist"]:
            if entry["rank"] not in self.victims:
                self.found(rank, f"blacklists a healthy rank: {entry}")
        for peer in thinks["peers"]:
            state = peer["state"]
            if peer["rank"] in self.healthy and state not in ("live", "self"):
                self.found(rank, f"takes rank {peer['rank']} for {state}")
            ended = "left" if self.fault.reasons == ("left",) else "dead"
            if peer["rank"] in self.victims and self.fault.hard and state != ended:
                self.found(rank, f"takes the victim for {state}")
