"""Simulated daemons, the clients of their conditions, and the checks of README.md."""

from collections import Counter
from functools import partial, wraps
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest
import trio

from peernode.api.subscriptions import NotificationSink
from peernode.daemon import serve
from peernode.features.conditions import service
from peernode.features.sharding.services import ServiceCall
from peernode.frontends.dispatch import METHODS
from peernode.frontends.params import parse_params
from peernode.frontends.redis import replica_services
from peernode.frontends.redis.cluster.messages import Call, CommandBatch, DecidedBatch
from peernode.protocol.config import ConditionMode
from peernode.protocol.errors import RequestError

from ...checkers.history import CompareAndSet, Read, Recorder, print_history
from ...checkers.registers import Linearizable, check_registers
from ...root_api import root_api
from ..daemon.network import HOST
from ..daemon.runs import all_alive
from ..daemon.simulation import PORT, simulate
from ..mutation import noop, wrap
from .shapes import SHAPES, number_in

PATIENCE_S = 10.0
NO_RESPONSE = RequestError("unknown_outcome", "the daemon has not responded")


class Cluster:
    """The members in `hosts`, and everything that their clients have been told."""

    def __init__(self, simulation, patch):
        self.simulation, self.network, self.patch = simulation, simulation.network, patch
        self.hosts, self.apis = [], {}
        self.keyspace = "default"
        self.recorder, self.keys, self.numbers = Recorder(trio.current_time), set(), set()
        self.shaped, self.increments = set(), Counter()
        self._values = count(1)
        self.refusal = None
        wrap(patch, serve, "start_tasks", self._start_tasks)

    def _start_tasks(self, original, runtime, *arguments):
        self.apis[runtime] = api = root_api(runtime, ("", PORT))
        service.start(api)
        replica_services.register(api)
        original(runtime, *arguments)

    # Members

    async def join(self, through=None, **settings):
        host = self.simulation.host(f"n{len(self.simulation.hosts)}")
        vars(host).update(settings)
        through = through or next(iter(self.hosts), None)
        await host.start(through and await through.ticket(uses=1))
        self.hosts.append(host)
        return host

    async def start(self, size):
        """Start `size` members, and return them with the decider first, and then its backup, if it has one."""
        for _ in range(size):
            await self.join()
        return await self.settle()

    async def settle(self):
        """Wait until the members have one view, with a backup in sync if there are three. Return them as `start`."""

        def has_settled():
            views = {self.conditions(host).views.current for host in self.hosts}
            view = next(iter(views))
            if len(self.hosts) == 1:
                return (
                    self.conditions(self.hosts[0]).is_bypassed or self.conditions(self.hosts[0]).decides_alone
                )
            if len(views) > 1 or view is None or not all_alive(self.hosts) or not self.host_of(view.decider):
                return False
            backup = self.host_of(view.backup)
            return len(self.hosts) == 2 or bool(backup and self.conditions(backup).views.promises.is_in_sync)

        await self.simulation.until(has_settled, "C4: the members to agree on a decider")
        view = self.conditions(self.hosts[0]).views.current
        roles = [self.host_of(it) for it in (view.decider, view.backup, view.arbiter) if it] if view else []
        return [*roles, *(host for host in self.hosts if host not in roles)]

    def conditions(self, host):
        return host.runtime.node.conditions

    def host_of(self, holder):
        return next((host for host in self.hosts if holder == self.conditions(host).candidates.me), None)

    def isolate(self, *side):
        for host in side:
            for other in self.hosts:
                if other not in side:
                    self.network.cut(host.ip, other.ip)

    async def depart(self, host):
        assert not isinstance(await self.call(host, "cluster.leave", wait=True), RequestError)
        await host.stop()
        self.hosts.remove(host)

    async def forget(self, through, host):
        """Give up a member that is not running."""
        self.hosts.remove(host)
        await self.simulation.until(lambda: through.state_of(host) != "alive", "the member to be missed")
        assert not isinstance(await self.call(through, "cluster.forget", name=host.name), RequestError)

    # Clients

    async def call(self, host, method, **params):
        """Return the result or the error of an RPC method."""
        send, receive = trio.open_memory_channel(1)
        handler, sinks = METHODS[method], [NotificationSink(noop)]
        HOST.set(host.ip)
        arguments = self.apis[host.runtime], parse_params(handler.params, params), send.send_nowait
        handler.call(*arguments, *(sinks if handler.takes_sink else []))
        with trio.move_on_after(PATIENCE_S):
            outcome = await receive.receive()
            return outcome() if callable(outcome) else outcome
        return NO_RESPONSE

    async def read(self, host, key):
        """Return the value and the version that a plain read finds, or two Nones."""
        item = await self.call(host, "kv.get", key=key.encode(), keyspace=self.keyspace)
        return (None, None) if isinstance(item, RequestError) else (int(item["value"]), item["version"])

    async def swap(self, host, key, seen=(None, None), *, deletes=False):
        """Replace the value that was `seen`. Return whether it was still there, or None if that is not known."""
        (expected, version), new = seen, None if deletes else next(self._values)
        params = {"key": key.encode(), "keyspace": self.keyspace}
        params |= {"if_absent": True} if version is None else {"if_version": version}
        self.keys.add(key)
        with self.recorder.begin(next(self._values), CompareAndSet(key, expected, new)) as pending:
            request = {"method": "kv.delete"} if deletes else {"method": "kv.put", "value": b"%d" % new}
            outcome = await self.call(host, **request, **params)
            is_set = not isinstance(outcome, RequestError)
            if is_set or outcome.code in ("conflict", "exists"):
                pending.ok(CompareAndSet(key, expected, new, is_set))
                return is_set
            self.refusal = outcome
            if outcome.code != "unknown_outcome":
                pending.fail()
        return None

    async def redis(self, host, *calls, watched=(), is_write=True):
        """Have the decider run Redis calls, each a list of commands. Return their replies, or the error."""
        send, receive = trio.open_memory_channel(1)
        encoded = [Call([[str(word).encode() for word in command] for command in call]) for call in calls]
        batch = DecidedBatch(CommandBatch(2, encoded, 0, None), {}, list(watched), holds_all_keys=True)
        HOST.set(host.ip)
        service.decide(
            self.apis[host.runtime],
            ServiceCall("redis.decide", batch, is_write, []),
            [],
            ConditionMode.STRICT,
            lambda outcome, _: send.send_nowait(outcome),
        )
        with trio.move_on_after(PATIENCE_S):
            outcome = await receive.receive()
            return outcome if isinstance(outcome, RequestError) else outcome[0]
        return NO_RESPONSE

    async def watch(self, host, shape, key):
        """Return the number in a shape (shapes.py) and the versions of its keys, or None if that is refused."""
        key, keys = f"{shape}/{key}", SHAPES[shape].keys(f"{shape}/{key}")
        self.shaped.add(key)
        with self.recorder.begin(next(self._values), Read(key)) as pending:
            calls = [("shard", "versions", *keys)], [(SHAPES[shape].read, *keys)]
            if isinstance(replies := await self.redis(host, *calls, is_write=False), RequestError):
                pending.fail()
                return None
            pending.ok(Read(key, number_in(replies[1])))
        versions = msgspec.msgpack.decode(replies[0])
        return number_in(replies[1]), [
            ("redis", it.encode(), at) for it, at in zip(keys, versions, strict=True)
        ]

    async def exchange(self, host, shape, key, seen):
        """Replace the number that `watch` has `seen`, in a transaction. Return what `swap` would."""
        key, (old, watched), new = f"{shape}/{key}", seen, next(self._values)
        with self.recorder.begin(next(self._values), CompareAndSet(key, old, new)) as pending:
            commands = [("MULTI",), *SHAPES[shape].swap(key, old, new), ("EXEC",)]
            outcome = await self.redis(host, commands, watched=watched)
            if isinstance(outcome, RequestError):
                if outcome.code != "unknown_outcome":
                    pending.fail()
                return None
            if outcome[0].startswith(b"*-1"):  # a change of the decider aborts it too
                pending.fail()
                return False
            assert b"\n-" not in b"\n" + outcome[0], outcome
            pending.ok(CompareAndSet(key, old, new, True))
            return True

    async def increment(self, host, *, is_decided):
        """Add 1 to a counter that both plain and decided increments use."""
        self.increments["sent"] += 1
        decide = "cluster" if is_decided else None
        if not isinstance(await self.call(host, "kv.incr", key=b"mixed", decide=decide), RequestError):
            self.increments["acknowledged"] += 1

    async def take(self, host, key):
        """Ask for a key that does not exist, and insist on a decision."""
        assert await self.swap(host, key) is not None, f"C4: {host.name} cannot decide: {self.refusal}"

    async def next_number(self, host):
        outcome = await self.call(host, "kv.incr", key=b"orders", keyspace=self.keyspace, decide="cluster")
        if not isinstance(outcome, RequestError):
            assert outcome["value"] not in self.numbers, f"C2: the number {outcome['value']} repeats"
            self.numbers.add(outcome["value"])

    async def session(self, host):
        """Write a new key plainly, replace that version, and read the result."""
        key = {"key": b"own/%d" % next(self._values), "keyspace": self.keyspace}
        if isinstance(plain := await self.call(host, "kv.put", value=b"1", **key), RequestError):
            return
        run = host.runtime
        decided = await self.call(host, "kv.put", value=b"2", if_version=plain["version"], **key)
        if isinstance(decided, RequestError):
            assert decided.code != "conflict", "C3: a condition has missed a plain write of its node"
        elif host.runtime is run and host.is_up:
            item = await self.call(host, "kv.get", **key)
            assert isinstance(item, RequestError) or item["value"] == b"2", "C3: a read has missed a decision"

    async def overwrite(self, host, delay_s):
        """Write a key plainly while a condition on its version is in flight. The plain value must stay."""
        key = {"key": b"own/%d" % next(self._values), "keyspace": self.keyspace}
        run, outcomes = host.runtime, []

        async def put(**params):
            outcomes.append(await self.call(host, "kv.put", **key, **params))

        await put(value=b"1")
        if isinstance(outcomes[0], RequestError):
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(put, value=b"2", if_version=outcomes[0]["version"]))
            await trio.sleep(delay_s)
            if host.runtime is not run or not host.is_up:
                return
            await put(value=b"3")
        is_settled = all(not isinstance(it, RequestError) or it.code == "conflict" for it in outcomes)
        if is_settled and host.runtime is run and host.is_up:
            item = await self.call(host, "kv.get", **key)
            assert isinstance(item, RequestError) or item["value"] == b"3", (
                "C6: a decision has undone a write"
            )

    async def judge(self):
        """End all faults, wait until the members agree, and check the history together with their values."""
        self.network.heal()
        for host in self.hosts:
            if not host.is_up:
                host.launch()
        await self.simulation.until(lambda: all(host.is_ready for host in self.hosts), "all members to run")
        await self.settle()
        await trio.sleep(2)
        stores = [host for host in self.hosts if not host.is_witness]
        await self.simulation.until(
            lambda: len({host.digest for host in stores}) == 1, "all members to agree"
        )
        for host in stores:
            await self.take(host, f"last on {host.name}")
        await trio.sleep(1)
        for key in sorted(self.keys):
            with self.recorder.begin(0, Read(key)) as pending:
                pending.ok(Read(key, (await self.read(stores[0], key))[0]))
        for key in sorted(self.shaped):
            assert await self.watch(stores[0], *key.split("/", 1)), "C4: a read is refused"
        total = int((await self.call(stores[0], "kv.mget", keys=[b"mixed"]))["items"][0].get("value", 0))
        assert self.increments["acknowledged"] <= total <= self.increments["sent"], (
            f"C5: {total}, {self.increments}"
        )
        verdict = check_registers(history := self.recorder.history())
        assert isinstance(verdict, Linearizable), f"C1: {verdict}\n{print_history(history)[-3000:]}"


def play(seed, scenario):
    """Run a scenario on an empty `Cluster`, and judge it."""

    async def run(simulation):
        cluster = Cluster(simulation, patch)
        await scenario(cluster)
        await cluster.judge()

    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        simulate(seed, Path(directory), run)


def script(scenario):
    return wraps(scenario)(lambda: play(1, scenario))
