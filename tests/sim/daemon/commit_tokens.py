"""Scenarios in which a node loses its entries of an acknowledged commit, and the check of that commit's token.

Invariant T1: a get, a listing or a watch with the token of a commit returns nothing older than that commit. Nor
does it fail with a token that a client would take in place of its own.
Invariant T2: once the fault is over, such a request succeeds on every node.
"""

import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
import trio

from peernode.api.data import watch
from peernode.api.subscriptions import NotificationSink
from peernode.frontends.dispatch import METHODS
from peernode.frontends.params import parse_params
from peernode.protocol.commit.messages import ReadRequest
from peernode.protocol.commit.outcome_delivery import OutcomeDelivery
from peernode.protocol.config import Config
from peernode.protocol.errors import RequestError
from peernode.protocol.lifecycle.removal import ForgetMember, MemberForgotten
from peernode.store.committer import CommitFailed, CommitGroup

from ...root_api import root_api
from ..mutation import wrap
from .disks import is_ready_to_vote
from .network import HOST
from .runs import KEYSPACE, form_cluster
from .simulation import Host, Simulation, simulate

KEY = b"account"
READ_S = 20.0
"""How long the requests with a token may fail after a fault."""
NOT_NOW = ("timeout", "overloaded", "unavailable", "storage_full")


class Bank:
    """A cluster whose keyspace with voters has `KEY`, and the client API of its daemons."""

    def __init__(self, simulation: Simulation, patch: pytest.MonkeyPatch) -> None:
        self.simulation, self.patch = simulation, patch
        self.hosts: list[Host] = []
        self.full: set[str] = set()
        """The addresses of the hosts on which every commit fails."""
        self._apis = {}
        wrap(patch, CommitGroup, "commit", self._commit)

    def _commit(self, original, group, pipeline):
        return CommitFailed("disk full") if HOST.get() in self.full else original(group, pipeline)

    async def start(self, count: int, policy: str = "coordinated") -> list[Host]:
        self.hosts = [self.simulation.host(f"n{number}") for number in range(count)]
        await form_cluster(self.simulation, self.hosts, policy)
        await self.simulation.until(lambda: all(map(is_ready_to_vote, self.hosts)), "the voters")
        await self.put(self.hosts[0], b"old")
        await trio.sleep(3)
        return self.hosts

    def outsider(self) -> Host:
        """Return a member that is not a voter."""
        return next(
            it
            for it in self.hosts
            if not it.runtime.core.components.transactions.voter_sets.is_voter_anywhere
        )

    async def call(self, host: Host, name: str, notify=lambda *_: True, **params: object):
        HOST.set(host.ip)
        if host.runtime not in self._apis:
            self._apis[host.runtime] = root_api(host.runtime)
            watch.register_listeners(self._apis[host.runtime])
        send, receive = trio.open_memory_channel[object](1)
        method, sink = METHODS[name], NotificationSink(notify)
        method.call(self._apis[host.runtime], parse_params(method.params, params), send.send_nowait, sink)
        response = await receive.receive()
        return response() if callable(response) else response

    async def put(self, host: Host, value: bytes, **params: object) -> str:
        response = await self.call(host, "kv.put", keyspace=KEYSPACE, key=KEY, value=value, **params)
        assert isinstance(response, dict), response
        return response["token"]

    async def write_other_keys(self, host: Host) -> None:
        """Take the next sequence numbers of a host with plain writes."""
        for number in range(3):
            await self.call(host, "kv.put", key=b"other%d" % number, value=b"plain")

    async def check(self, token: str, hosts: list[Host] | None = None) -> None:
        """Read `KEY` in every way on every node, until each has returned it."""
        async with trio.open_nursery() as nursery:
            for host in hosts or self.hosts:
                for read in (self._get, self._scan, self._watch):
                    nursery.start_soon(self._check_read, partial(read, host, token))

    async def _check_read(self, read: Callable[[], Awaitable[object]]) -> None:
        name, until_s = f"{read.func.__name__} on {read.args[0].name}", trio.current_time() + READ_S
        while isinstance(value := await read(), RequestError):
            assert value.code in NOT_NOW and trio.current_time() < until_s, f"T2: {name} fails: {value}"
            details = dict(value.details)
            assert "behind" in details or "token" not in details, (
                f"T1: {name} has replaced the token: {value}"
            )
            await trio.sleep(0.01)
        assert value == b"new", f"T1: {name} returned {value!r}"

    async def _get(self, host: Host, token: str) -> object:
        response = await self.call(host, "kv.get", keyspace=KEYSPACE, key=KEY, after=token)
        return response["value"] if isinstance(response, dict) else response

    async def _scan(self, host: Host, token: str) -> object:
        response = await self.call(host, "kv.scan", keyspace=KEYSPACE, after_token=token)
        return response["items"][0]["value"] if isinstance(response, dict) else response

    async def _watch(self, host: Host, token: str) -> object:
        events = []

        def notify(_, params, __) -> bool:
            events.extend(params.get("events", ()))
            return True

        response = await self.call(host, "kv.watch", notify, keyspace=KEYSPACE, after=token)
        if isinstance(response, RequestError):
            return response
        await self.simulation.until(lambda: events, "the listing of a watch")
        return events[0]["value"]


def scenario(script: Callable[[Bank], Awaitable[None]]) -> Callable[..., None]:
    def run(seed: int = 1) -> None:
        with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
            simulate(seed, Path(directory), lambda simulation: script(Bank(simulation, patch)))

    run.__name__, run.__doc__ = script.__name__, script.__doc__
    return run


def slow_recovery(bank: Bank) -> None:
    """Let the voters take 2 s, instead of a fraction of a second, to finish the commits of a failed coordinator."""
    bank.patch.setattr("peernode.daemon.serve.Config", partial(Config, expedite_s=2.0, in_doubt_s=2.0))


async def restart(hosts: list[Host]) -> None:
    async with trio.open_nursery() as nursery:
        for host in hosts:
            nursery.start_soon(host.kill)
    async with trio.open_nursery() as nursery:
        for host in hosts:
            nursery.start_soon(host.start)


async def fill_disk(bank: Bank, host: Host, duration_s: float) -> None:
    bank.full.add(host.ip)
    await trio.sleep(duration_s)
    bank.full.clear()


@scenario
async def power_cut(bank: Bank) -> None:
    """All nodes lose power right after the response."""
    hosts = await bank.start(3)
    token = await bank.put(hosts[0], b"new")
    await restart(hosts)
    await bank.check(token)


@scenario
async def full_disk(bank: Bank) -> None:
    """The coordinator's disk is full for a second. Its next plain writes would pass the lost sequence number."""
    await bank.start(4)
    coordinator = bank.outsider()
    token = await bank.put(coordinator, b"new")
    await fill_disk(bank, coordinator, 1.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bank.write_other_keys, coordinator)
        await bank.check(token)


@scenario
async def full_disk_of_a_voter(bank: Bank) -> None:
    """The coordinator is a voter, and its commits fail for a moment. Its outcome does not reach the others."""
    slow_recovery(bank)
    coordinator, *_ = await bank.start(3)
    token = await bank.put(coordinator, b"new")
    with bank.patch.context() as patch:
        patch.setattr(OutcomeDelivery, "_send_outcome", lambda *_: None)
        await fill_disk(bank, coordinator, 0.05)
        await bank.write_other_keys(coordinator)
    await bank.check(token)


@scenario
async def crash_of_the_coordinator(bank: Bank) -> None:
    """Only the coordinator crashes. Its first plain write afterwards would reuse the lost sequence number."""
    slow_recovery(bank)
    coordinator, *_ = await bank.start(3)
    token = await bank.put(coordinator, b"new")
    await restart([coordinator])
    await bank.write_other_keys(coordinator)
    await bank.check(token)


async def forget(bank: Bank, gone: Host) -> list[Host]:
    """Kill a member, forget it once it is dead, and return the others."""
    await gone.kill()
    others = [host for host in bank.hosts if host is not gone]
    await bank.simulation.until(lambda: all(it.state_of(gone) == "dead" for it in others), "the death")
    assert isinstance(await others[0].ask(lambda ref: ForgetMember(ref, gone.name)), MemberForgotten)
    return others


@scenario
async def coordinator_is_forgotten(bank: Bank) -> None:
    """The coordinator crashes right after the response, and never returns."""
    coordinator, *_ = await bank.start(3)
    token = await bank.put(coordinator, b"new")
    await bank.check(token, await forget(bank, coordinator))


@scenario
async def crash_of_the_only_node(bank: Bank) -> None:
    """A single node crashes, and writes other keys before it has recovered the commit."""
    (host,) = await bank.start(1)
    token = await bank.put(host, b"new")
    await restart([host])
    await bank.write_other_keys(host)
    await bank.check(token)


@scenario
async def power_cut_with_a_primary(bank: Bank) -> None:
    """All nodes lose power after a write that a primary has coordinated."""
    hosts = await bank.start(3, "primary")
    keyspace = hosts[0].runtime.node.root_store.primary_keyspace_id(KEYSPACE)
    (primary,) = [it for it in hosts if it.runtime.core.components.primaries.failover.fence(keyspace)]
    token = await bank.put(primary, b"new")
    await restart(hosts)
    await bank.check(token)


@scenario
async def too_many_reads_wait(bank: Bank) -> None:
    """After a power cut, most requests are refused instead of waiting."""
    bank.patch.setattr("peernode.protocol.kv.reads.READS_WAITING_MAX", 1)
    hosts = await bank.start(3)
    token = await bank.put(hosts[0], b"new")
    await restart(hosts)
    await bank.check(token, hosts[:1])


async def fall_behind(bank: Bank, **params: object) -> Host:
    """Commit the new value while a member that is no voter cannot store it, and return that member."""
    await bank.start(4)
    behind = bank.outsider()
    bank.full.add(behind.ip)
    await bank.put(next(it for it in bank.hosts if it is not behind), b"new", **params)
    await trio.sleep(0.1)
    return behind


async def check_while_full(bank: Bank, host: Host, response: dict) -> None:
    await trio.sleep(0.02)
    bank.full.clear()
    await bank.write_other_keys(host)
    await bank.check(response["token"])


@scenario
async def lost_read_repair(bank: Bank) -> None:
    """A quorum read returns the new value on a node that fails to store it."""
    behind = await fall_behind(bank)
    response = await bank.call(behind, "kv.get", keyspace=KEYSPACE, key=KEY, level="quorum", after="")
    assert response["value"] == b"new"
    await check_while_full(bank, behind, response)


@scenario
async def lost_duplicate(bank: Bank) -> None:
    """A retry is answered as a duplicate by a node that fails to store the value."""
    request_id = b"the same request"
    behind = await fall_behind(bank, request_id=request_id)
    await check_while_full(bank, behind, {"token": await bank.put(behind, b"new", request_id=request_id)})


@scenario
async def duplicate_without_values(bank: Bank) -> None:
    """A retry is recognized as a duplicate by a node whose read of the value then finds no majority."""
    request_id = b"the same request"
    behind = await fall_behind(bank, request_id=request_id)
    for host in set(bank.hosts) - {behind}:
        bank.patch.setitem(
            host.runtime.core.components.transactions.commit._step_handlers, ReadRequest, lambda *_: None
        )
    response = await bank.call(
        behind, "kv.put", keyspace=KEYSPACE, key=KEY, value=b"new", request_id=request_id
    )
    if isinstance(response, dict):
        await check_while_full(bank, behind, response)
    else:
        assert response.code == "unknown_outcome", response


SCENARIOS = (
    power_cut,
    full_disk,
    full_disk_of_a_voter,
    crash_of_the_coordinator,
    coordinator_is_forgotten,
    crash_of_the_only_node,
    power_cut_with_a_primary,
    too_many_reads_wait,
    lost_read_repair,
    lost_duplicate,
    duplicate_without_values,
)
