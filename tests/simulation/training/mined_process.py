"""A validator or a miner that runs a user's script with the real ``papilio.DiLoCo``."""

import contextlib
import random
import sys
import traceback
import types

import fake_links
import fake_network
import lies
import marked_model
import virtual_time
from mined_plan import EVERY, STEP, Ending

import papilio
from papilio._backend.group.view import View
from papilio._errors import CheckpointError, DeadlineExceeded, Evicted, PeerFailed, QuorumLost
from papilio._internet import arrival
from papilio._internet.entrance import Entrance, Refused
from papilio._job.transfer.library import Missing
from papilio._membership.discovery import start
from papilio._membership.links.link_discovery import LinkDiscovery
from papilio._miners.rules import messages

_WAIT = 90.0  # seconds, like the next two
_BUSY_TIMEOUT = 8.0
_COLLECTIVE = 0.008
_WITHOUT_JOB = (SystemExit, Refused, DeadlineExceeded, Evicted, PeerFailed, QuorumLost)
_WITHOUT_JOB += (CheckpointError,)  # of a miner with a slot, during the last save


class Process(virtual_time.Host):
    lies = False  # in the collectives of the group
    asks = True

    def __init__(self, world, member):
        super().__init__()
        self.world = world
        self.member = member
        self.miner = world.plan.miner(member)
        self.has_slot = member < world.plan.slots
        self.rank = member if self.has_slot else 0
        self.run = world.runs
        self.disk = world.disks[member]
        self.port = fake_network.Port(self)
        self.group = self.job = self.training = None
        self.fault = None  # that has stopped it
        self.rounds = 0  # in which it has taken part
        self._steps_without_round = 0
        self.has_ended_loop = False
        world.starts[member] += 1
        self.record = f"{'miner' if self.miner else 'validator'} {member}.{world.starts[member]}"
        self._connect()
        self._liar = None
        if self.miner and self.miner.lies:
            self._liar = lies.Liar(self.miner, random.Random(world.random.random()), world.counts)
        self._task = world.scheduler.spawn(self, self._main)

    def _connect(self):
        world = self.world
        credentials, link = fake_links.invite(self.member, bool(self.miner))
        self.credentials = credentials._replace(has_slot=self.has_slot)
        self.ticket = (self.member, self.rank, int(self.has_slot), credentials.name, link["key"])
        self.latency = self.miner and self.miner.latency
        self.invitation = types.SimpleNamespace(
            **credentials._asdict(),
            ranks=range(self.rank, self.rank + self.has_slot),
            revoked="",
            founder=[fake_network.address_of(0)],
            members=[fake_network.address_of(rank) for rank in range(1, world.plan.validators)],
        )
        self.mail = fake_links.FakeMail(self)
        self.network = types.SimpleNamespace(
            record=self.record, mail=self.mail, links=world.links.values
        )
        self.network.serve_clients = self.port.open
        address = fake_network.address_of(self.rank)
        self._link = link | dict(record=self.record, state="up", why="")
        self._link |= dict(address=address, addresses=[address])
        if self.has_slot:
            world.processes[self.record] = self
            world.links[self.record] = self._link

    @property
    def holds_job(self):
        """Whether it is a validator with which the job could continue."""
        if self.miner or self.fault or not (self.alive and self.job and self.group.is_member):
            return False
        return self.rounds > 0 and self.frozen_until <= virtual_time.now()

    @property
    def replays_wrongly(self):
        return (
            self.member == self.world.plan.wrong_replayer and self.world.oracle.rounds_with_miners
        )

    def marks(self):
        return marked_model.marks_in(self.training.replica.weights._flat.numpy(), self.world.plan)

    def on_collective(self, before):
        if before:
            self.world.scheduler.block(_COLLECTIVE)

    def on_send(self, message):
        if self._liar:
            return self._liar.rewrite(message)
        name, value, _ = messages.unpack(message)
        self.world.require(name in lies.TYPES, "lies.TYPES lacks the message %r", name)
        if value is not None and name != "report":
            messages.read(lies.TYPES[name], value)
        return [message]

    def flood(self):
        """Sends invented messages over a further connection, under one of the miner's keys."""
        world = self.world
        draw = world.random
        world.scheduler.call_later(EVERY * STEP * draw.random(), self.flood, self)
        key = self.rank if self.has_slot else messages.FIRST_KEY * self.member + draw.randrange(4)
        port = world.latest.get(draw.randrange(world.plan.validators), self).port
        with contextlib.suppress(ConnectionRefusedError):
            wire = fake_network.Wire(self, port, lambda message: None)
            wire.to_validator(messages.pack("hello", [messages.PROTOCOL, key, draw.randrange(3)]))
            name = draw.choice((None, None, *lies.TYPES))
            for _ in range(draw.choice((2, 5, 30))):
                wire.to_validator(lies.invent_message(draw, name))
                world.counts["invented messages"] += 1
            world.scheduler.call_later(10 * draw.random(), lambda: wire.to_validator(None))

    def miss_result(self):
        """As if it had moved to validators that have joined after that round."""

        async def fail_once(round):
            del download.fetch_result
            self.world.note("missed results", f"{self.record} misses the result {round}")
            raise Missing

        if self.job:
            download = self.job._member.role._download
            download.fetch_result = fail_once

    # Its end.

    def interrupt(self):
        if self.job is None:
            return self.kill()
        self.world.scheduler.call_later(0, lambda: self._task.throw(KeyboardInterrupt), self)

    def cut_connections(self):
        for process in self.world.latest.values():
            for wire in process.port.wires.values():
                if self in (process, wire.miner):
                    wire.to_validator(None)

    def kill(self):
        if not self.alive:
            return
        self.alive = False
        self._link["state"] = "ended"
        self.cut_connections()
        self.port.close()
        if self.group and self.group.term:
            self.group.term.remove(self)
        for term in list(self.world.terms.values()):
            term.remove(self)
        self.world.on_exit(self)

    def on_error(self, error):
        world = self.world
        is_deserted = world.last or world.stop or self.run < world.runs
        is_expected = is_deserted and isinstance(error, _WITHOUT_JOB)
        if is_expected or self._liar or isinstance(error, KeyboardInterrupt):
            world.note("exits", f"{self.record} exits with {error!r}")
        else:
            world.note("errors", "".join(traceback.format_exception(error, limit=-8)))
            world.require(False, "%s has raised %r", self.record, error)

    def _main(self):
        try:
            try:
                self._open_group()
                self._train()
            finally:
                if self.job:
                    self.job.close(well=sys.exc_info()[1] is None)
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            self.on_error(error)
        self.kill()

    # The script.

    def _open_group(self):
        plan = self.world.plan
        if self.has_slot:
            directory = fake_links.FakeDirectory(self, self.world.starts[self.member] > 1)
            wanted = 1 if directory.known else plan.founders
            view = Entrance(directory, self.rank, lambda text: None).find_view(wanted, 1, _WAIT)
        else:
            place, _ = arrival.find_job(0, self.credentials.seed, _WAIT, lambda text: None)
            view = View.first(place, [self.record]).replace(number=0)
        self.group = marked_model.TensorGroup(self, view)
        self.group.keep(LinkDiscovery, LinkDiscovery(self.group))
        if self.group.is_alone and self.has_slot:
            start.recall(self.group)

    def _train(self):
        world = self.world
        plan = world.plan
        model = marked_model.Model(plan)
        optimizer = marked_model.Optimizer(model)
        self.job = job = papilio.DiLoCo(
            model,
            optimizer,
            every=EVERY,
            codec="raw",
            overlap=world.random.random() < 0.85,
            wait=_WAIT,
            busy_timeout=_BUSY_TIMEOUT,
            checkpoint=self.disk.checkpoints,
            save_every=plan.save_every,
            audit=True,
            audit_every=plan.audit_every,
            ledger=self.disk.ledger,
        )
        self.training = job._training
        self._loop(job, model, optimizer)
        if not self.miner:
            world.on_end_of_loop(self)
        if plan.ending == Ending.FINISH:
            job.finish()

    def _loop(self, job, model, optimizer):
        world = self.world
        plan = world.plan
        may_differ = self.miner and plan.items_are_samples
        batch_size = world.random.choice((1, plan.batch)) if may_differ else plan.batch
        loader = marked_model.loader_for(plan, batch_size)
        row = max(0, 1 + self.member - plan.validators)
        seconds = self.miner.step if self.miner else STEP
        breaks = plan.ending in (Ending.FINISH, Ending.BREAK)
        for _ in job.epochs(plan.epochs) if plan.epochs > 1 else range(job.epoch, 1):
            for batch in job.batches(loader):
                world.scheduler.block(seconds * (0.8 + 0.4 * world.random.random()))
                model.train_on(batch, row)
                optimizer.step()
                self._require_rounds(job._member.handoff)
                if breaks and job.step >= plan.last_step and job.joined:
                    return
                if plan.ending == Ending.STOP and job.step >= plan.last_step and job.joined:
                    job.stop()

    def _require_rounds(self, handoff):
        """A job's only validator waits for nobody before it begins a round."""
        if handoff.in_flight or handoff.steps <= 1:
            self._steps_without_round = 0
        elif self.world.plan.validators == 1 and not (self.miner or handoff.replays):
            self._steps_without_round += 1
        is_timely = self._steps_without_round <= 2 * EVERY
        self.world.require(is_timely, "%s trains on without a round", self.record)
