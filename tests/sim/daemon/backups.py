"""Backups of a bank on whole daemons, with the real catch-up and scan. The pages are short, and read slowly.

- B4: The accounts of a backup add up to the total, and each is listed once.
- B5: Without faults, every backup is whole, and no transfer fails.
- B6: On slow links, no transaction fails that would have had time without the backups.
- B7: No voter is asked to hold while a majority is missing.
"""

import tempfile
from collections import Counter
from pathlib import Path
from random import Random

import pytest
import trio

from peernode.protocol.commit.cuts import scan
from peernode.protocol.commit.cuts.component import CutOpened, OpenCut, ReadCut
from peernode.protocol.commit.request_handlers import format_txn_version
from peernode.protocol.commit.request_types import ReadSnapshot, TxnCommitted, TxnConflicted
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Assign, CreateKeyspace, Expect, QuorumRead, Transact

from ..slow_disks import DISKS
from .disks import is_ready_to_vote
from .faults import FaultInjector
from .runs import KEYSPACE, form_cluster, knows_keyspace
from .simulation import Host, Simulation, simulate

KEYSPACES = (KEYSPACE, "savings")
ACCOUNTS = [(keyspace, b"%d" % number) for keyspace in KEYSPACES for number in range(8)]
TOTAL = 12
"""So little money that most accounts are empty. An empty account has no key, so keys come and go all the time."""
RESPONSE_TIMEOUT_S = 20.0
WRITING_S = 7.0
"""How long the clients write on slow links: enough for one attempt at a cut."""


class Bank:
    """The clients of one run. `results` counts how their requests have ended."""

    def __init__(self, simulation: Simulation, random: Random) -> None:
        self.simulation, self._random = simulation, random
        self.hosts: list[Host] = []
        self.results = Counter[str]()

    async def start(self, size: int, *, has_witness: bool = False) -> None:
        hosts = [self.simulation.host(f"n{number}") for number in range(size)]
        hosts[-1].is_witness = has_witness
        disks = self._random.choice(DISKS)
        for host in hosts:
            host.sync_s = self._random.choice(disks)
        await form_cluster(self.simulation, hosts, "coordinated")
        self.hosts = [host for host in hosts if not host.is_witness]
        await self.create(KEYSPACES[1])
        await self.simulation.until(lambda: all(map(is_ready_to_vote, hosts)), "the voters")
        writes = tuple(Assign(*account, b"1") for account in ACCOUNTS[:TOTAL])
        assert isinstance(await hosts[0].ask(lambda ref: Transact(ref, (), writes)), TxnCommitted)

    async def create(self, name: str) -> None:
        created = await self.hosts[0].ask(lambda ref: CreateKeyspace(ref, name, "coordinated"))
        hosts = self.simulation.hosts
        await self.simulation.until(
            lambda: all(knows_keyspace(it, created.definition.id) for it in hosts), name
        )

    async def ask(self, host: Host, request) -> object:
        """Return the response to a request, or None if the host is down or does not respond."""
        with trio.move_on_after(RESPONSE_TIMEOUT_S if host.is_up and host.is_ready else 0):
            await trio.lowlevel.checkpoint()
            return await host.ask(request)
        await trio.sleep(0.1)
        return None

    async def keep_transferring(self, host: Host) -> None:
        while True:
            await self.transfer(host, *self._random.sample(ACCOUNTS, 2))
            await trio.sleep(self._random.uniform(0, 0.02))

    async def transfer(self, host: Host, source: tuple[str, bytes], target: tuple[str, bytes]) -> None:
        """Move one coin, if the source has one."""
        checks, balances = [], []
        for account in (source, target):
            read = await self.ask(host, lambda ref, account=account: QuorumRead(ref, (account,)))
            if not isinstance(read, ReadSnapshot):
                self.results["failed transfer"] += 1
                return
            (seen,) = read.values.values()
            version = format_txn_version(seen.timestamp)
            checks.append(
                Expect(*account, "version", version=version) if seen.value else Expect(*account, "absent")
            )
            balances.append(int(seen.value or 0))
        if balances[0]:
            rest = b"%d" % (balances[0] - 1) if balances[0] > 1 else None
            writes = Assign(*source, rest), Assign(*target, b"%d" % (balances[1] + 1))
            outcome = await self.ask(host, lambda ref: Transact(ref, tuple(checks), writes))
            self.results[
                "transfer" if isinstance(outcome, TxnCommitted | TxnConflicted) else "failed transfer"
            ] += 1

    async def keep_writing(self, host: Host, key: bytes, timeout_ms: int) -> None:
        """Commit to keys that no other client uses, so that only a backup can cause a delay."""
        writes = tuple(Assign(keyspace, key, b"0") for keyspace in KEYSPACES)
        await trio.sleep(self._random.uniform(0, 0.8))
        while True:
            outcome = await host.ask(lambda ref: Transact(ref, (), writes, timeout_ms=timeout_ms))
            assert isinstance(outcome, TxnCommitted), f"B6: {outcome} with a timeout of {timeout_ms} ms"
            await trio.sleep(self._random.uniform(0, 0.1))

    async def back_up(self, host: Host) -> None:
        owner, items = object(), []
        opened = await self.ask(host, lambda ref: OpenCut(ref, owner))
        if not isinstance(opened, CutOpened) or not opened.names:
            self.results["failed backup"] += 1
            return
        while True:
            page = await self.ask(host, lambda ref: ReadCut(ref, owner))
            if page is None or isinstance(page, RequestError):
                self.results["failed backup"] += 1
                return
            items += page.items
            if page.is_last:
                break
            await trio.sleep(self._random.choice([0, 0.03]))
        self.results["failed backup" if opened.left_out else "backup"] += 1
        total, keys = sum(int(item.value) for item in items), {item[:2] for item in items}
        is_right = total == TOTAL and len(keys) == len(items)
        assert is_right or opened.left_out, f"B4: the backup on {host.name} has {sorted(items)}"

    async def run(self, backups: int) -> None:
        """Take backups on random nodes, one after another, while every node coordinates transfers."""
        async with trio.open_nursery() as nursery:
            for host in self.hosts:
                nursery.start_soon(self.keep_transferring, host)
            for _ in range(backups):
                await self.back_up(self._random.choice(self.hosts))
                await trio.sleep(self._random.uniform(0, 0.1))
            nursery.cancel_scope.cancel()


def with_bank(seed: int, script) -> Counter[str]:
    """Run `script` with a `Bank` that is not started yet, and return its results."""
    results = Counter[str]()

    async def scenario(simulation: Simulation) -> None:
        bank = Bank(simulation, Random(f"bank/{seed}"))
        await script(bank)
        results.update(bank.results)

    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setattr(scan, "SCAN_ITEMS_MAX", 2)
        simulate(seed, Path(directory), scenario)
    return results


def calm_run(seed: int, backups: int = 15) -> None:
    async def script(bank: Bank) -> None:
        await bank.start(4)
        await bank.run(backups)

    results = with_bank(seed, script)
    assert results.keys() == {"backup", "transfer"}, f"B5: {results}"


def slow_run(
    seed: int, timeout_ms: int, *, can_wait: bool, delay_s: float = 0.4, is_sudden: bool = False
) -> None:
    """Take three backups at once, with `delay_s` each way between all nodes, on which clients keep writing.

    If the clients `can_wait` for a hold, the backups must succeed meanwhile, and otherwise once they have stopped.
    If `is_sudden`, the links become slow so late that the nodes have not measured that yet.
    """

    async def write(bank: Bank) -> None:
        with trio.move_on_after(WRITING_S):
            async with trio.open_nursery() as nursery:
                for number, host in enumerate(bank.hosts * (3 if can_wait else 1)):
                    nursery.start_soon(bank.keep_writing, host, b"client%d" % number, timeout_ms)
        assert bank.results["backup"] == 3 or not can_wait, f"B5: under load, {bank.results}"

    async def script(bank: Bank) -> None:
        if not is_sudden:
            bank.simulation.network.latency_s = delay_s, 1.02 * delay_s
        await bank.start(3)
        await trio.sleep(2)
        bank.simulation.network.latency_s = delay_s, 1.02 * delay_s
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, bank)
            await trio.sleep(1.5)
            for host in bank.hosts:
                nursery.start_soon(bank.back_up, host)

    results = with_bank(seed, script)
    assert results == {"backup": 3}, f"B5: {results}"


def faulty_run(seed: int) -> Counter[str]:
    """Take backups during crashes, pauses, partitions, jumps of clocks, and losses of disks, which change voters."""

    async def script(bank: Bank) -> None:
        await bank.start(3 + seed % 3 % 2, has_witness=seed % 3 == 2)
        faults = FaultInjector(bank.simulation, bank.simulation.hosts, Random(f"faults/{seed}"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(faults.run)
            await bank.run(20)
            faults.end()

    return with_bank(seed, script)
