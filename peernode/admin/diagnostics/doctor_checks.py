"""The active checks that `peernode doctor` runs on each node.

The node dials the other members, times an fsync, and rereads its key files. This reveals latent problems, which
would otherwise surface only at the next restart or reconnect.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from time import perf_counter

import trio

from peernode.protocol.clock import timestamp_ms
from peernode.protocol.commit.transaction import majority
from peernode.protocol.limits import CHUNK_BYTES_MAX
from peernode.protocol.membership.table import Member, MemberState
from peernode.protocol.types import node_text

from ...api.api import Api
from ...api.findings import problem, warning
from ...features.access.health import check_merged_users
from ...features.blobs.service import blob_service
from ...features.sharding.local_shards import LagTotals
from ...features.sharding.placement_checks import check_placement
from ...limits import (
    DISK_FREE_BYTES_LOW,
    DISK_SLOW_S,
    DOCTOR_PROBE_S,
    IN_DOUBT_LONG_MS,
    PROBE_WAITERS_MAX,
    PROBED_MEMBERS_MAX,
)
from ...net.address import is_loopback, is_own_machine, join_address, resolve_address, split_address
from ...net.local_addresses import external_hosts, reaches_listener
from ...responses import NodeFinding, ProbeReport
from ...runtime.data_dir import DataDirError
from ...system.descriptors import sync_file
from ...system.disk_usage import disk_usage
from ..keyspace import voter_view
from .advisories import advisory_findings, check_sites
from .health import all_findings, full_disk_finding, slow_disk_finding
from .voter_availability import count_available_voters

FSYNC_SAMPLES = 2
"""The number of fsync calls to time. The fastest is used, because any disk is occasionally slow."""


class ProbeRunner:
    """Runs the active checks of `doctor`. Concurrent requests share a single run and its report."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._callbacks: list[Callable[[ProbeReport], None]] = []
        self._requested = trio.Event()
        self._disk_thread = trio.CapacityLimiter(1)

    def request(self, callback: Callable[[ProbeReport], None]) -> None:
        """Pass the next probe report to `callback`. The request is dropped if too many are already waiting."""
        if len(self._callbacks) < PROBE_WAITERS_MAX:
            self._callbacks.append(callback)
            self._requested.set()

    async def run(self) -> None:
        while True:
            await self._requested.wait()
            report = await self._run_probes()
            self._requested = trio.Event()
            callbacks = self._callbacks
            self._callbacks = []
            for callback in callbacks:
                callback(report)

    async def _run_probes(self) -> ProbeReport:
        api = self._api
        report: ProbeReport = {
            "concerns": [],
            "dials": {},
            "dial_failures": {},
            "aliases": {},
            "is_here": False,
            "hosts": external_hosts(),
            "relays": {},
            "no_relay": not api.node.config.relays,
        }
        peers = [member for member in api.node.members.values() if member.state is not MemberState.LEFT]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probe_data_dir, report)
            nursery.start_soon(self._probe_own_address, report)
            nursery.start_soon(self._probe_catch_up, report)
            for member in sorted(peers, key=lambda member: member.state is MemberState.ALIVE)[
                :PROBED_MEMBERS_MAX
            ]:
                nursery.start_soon(self._probe_dial, member, report)
        report["relays"] = {
            node_text(node): list(map(node_text, api.node.relays_to(api.node.members[node])))
            for node in api.node.indirect_peers
        }
        report["concerns"][:0] = [
            *all_findings(api),
            *check_quorums(api),
            *check_placement(api),
            *check_replication(api),
            *check_free_space(api),
            *check_merged_users(api),
            *advisory_findings(api),
            *check_sites(api),
        ]
        return report

    async def _probe_dial(self, member: Member, report: ProbeReport) -> None:
        probe, alias = self._api.runtime.links.dialer.probe, self._api.node.dialed_alias(member)
        if alias is not None and await probe(alias, member.node, DOCTOR_PROBE_S / 2) is not None:
            alias = None
        failure = await probe(member.record.address, member.node, DOCTOR_PROBE_S / 2)
        if failure and alias is not None:
            report["aliases"][node_text(member.node)], failure = alias, None
        report["dials"][node_text(member.node)] = failure.detail if failure else ""
        if failure:
            report["dial_failures"][node_text(member.node)] = failure.kind

    async def _probe_own_address(self, report: ProbeReport) -> None:
        with trio.move_on_after(DOCTOR_PROBE_S):
            addresses = await resolve_address(self._api.node.record.address)
            host, port = self._api.shared.listen
            if self._api.node.record.is_behind_nat and is_own_machine(host):
                # `cluster up --behind-nat` advertises another loopback address on purpose.
                addresses = [
                    join_address(host, split_address(address)[1]) if is_loopback(address, port) else address
                    for address in addresses
                ]
            report["is_here"] = any(
                reaches_listener(address, join_address(host, port)) for address in addresses
            )

    async def _probe_catch_up(self, report: ProbeReport) -> None:
        """Report a problem if this node lacks a peer's writes and stores no entry during the probe period.

        A node that is merely busy would store at least one entry in that time.
        """
        api, stored = self._api, stored_so_far(self._api)
        if missing_write_count(api):
            await trio.sleep(DOCTOR_PROBE_S)
            if (missing := missing_write_count(api)) and stored_so_far(api) == stored:
                text = (
                    f"this node is missing {missing} of another member's writes and is not catching up: "
                    "reads may return stale data"
                )
                remedy = "fix the node's disk, clock or network connections; it then catches up automatically"
                report["concerns"].append(
                    problem("sync", f"{api.node.config.name} behind", text, remedy, is_public=True)
                )

    async def _probe_data_dir(self, report: ProbeReport) -> None:
        """Check the data directory in a thread, since a disk can hang. Report a timeout as a slow disk."""
        with trio.move_on_after(DOCTOR_PROBE_S) as timeout_scope:
            report["concerns"] += await trio.to_thread.run_sync(
                lambda: list(check_data_dir(self._api)), abandon_on_cancel=True, limiter=self._disk_thread
            )
        if timeout_scope.cancelled_caught:
            report["concerns"].append(slow_disk_finding(self._api, DOCTOR_PROBE_S / FSYNC_SAMPLES))


def stored_so_far(api: Api) -> tuple[int, int]:
    """Return counts that change whenever this node stores an entry or a block of a snapshot."""
    return api.runtime.write_trace.stored_count, api.runtime.snapshots.progress()[0]


def missing_write_count(api: Api) -> int:
    """Return how many writes this node is behind the live member that is furthest ahead of it."""
    alive = (member.node for member in api.node.members.values() if member.state is MemberState.ALIVE)
    in_shards = LagTotals(api).behind
    return max((api.store.queries.lag(node).behind + in_shards[node] for node in alive), default=0)


def check_data_dir(api: Api) -> Iterator[NodeFinding]:
    """Yield findings about the key files and the fsync latency of the data directory.

    This runs in a worker thread, so it must not access the store.
    """
    directory, own_name = api.runtime.data_dir, api.node.config.name
    try:
        directory.check(api.node.node_id)
    except (DataDirError, OSError) as error:
        yield problem("key files", own_name, f"this node would fail to restart: {error}", is_public=True)
    if api.node.members and not is_own_machine(api.shared.listen[0]) and directory.cluster_key_file.exists():
        path = f"{api.shared.data_dir}/cluster.key"
        text = f"{path} is the root private key of the cluster, and the daemon does not need it"
        remedy = "move the file to a safe place off this machine: you need it only to revoke a member"
        yield warning("key files", f"{own_name} cluster.key", text, remedy, is_public=True)
    with suppress(OSError):  # write failures are reported by the store or by the check above
        if (sync_s := measure_fsync_s(directory.path)) > DISK_SLOW_S:
            yield slow_disk_finding(api, sync_s)


def check_free_space(api: Api) -> Iterator[NodeFinding]:
    with suppress(OSError):  # the key file check reports a missing data directory
        total, free = disk_usage(api.runtime.data_dir.path)
        if free < min(DISK_FREE_BYTES_LOW, total // 10):
            yield full_disk_finding(api, "the disk is nearly full")
        elif (
            blob_service(api.runtime).progress().blobs
            and blob_service(api.runtime).files.available_bytes() < CHUNK_BYTES_MAX
        ):
            yield full_disk_finding(api, "the disk has room for small writes, but not for large files")


def measure_fsync_s(directory: Path) -> float:
    """Return the fastest of several timed fsync calls in `directory`. Raise `OSError` if writing fails."""
    durations_s = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(FSYNC_SAMPLES):
            started_s = perf_counter()
            file.write(b"\0")
            sync_file(file.fileno())
            durations_s.append(perf_counter() - started_s)
    return min(durations_s)


def check_quorums(api: Api) -> Iterator[NodeFinding]:
    """Yield findings for keyspaces without a quorum or a spare voter, and for stuck transactions."""
    node = api.node
    members = 1 + sum(member.state is not MemberState.LEFT for member in node.members.values())
    for keyspace in node.keyspaces():
        voters, name = node.voters(keyspace.id), keyspace.name
        available, needed = count_available_voters(api, keyspace.id), majority(len(voters))
        down_names = ", ".join(
            voter["name"] for voter in (voter_view(api, one) for one in voters) if voter["state"] != "alive"
        )
        restore_remedy = (
            f"bring back {down_names}: see the `members` check above"
            if down_names
            else f"see: peernode keyspace show {name}"
        )
        set_voters_command = f"peernode keyspace voters {name} A,B,C"
        if voters and available < needed:
            text = f"the keyspace {name} cannot accept writes: only {available} of its {len(voters)} voters can vote"
            yield problem("keyspaces", name, text, restore_remedy, is_public=True)
        elif len(voters) == 1 and members > 1:
            text = (
                f"the keyspace {name} has only one voter: "
                f"it cannot accept writes while {api.node.label_of(voters[0].node)} is down"
            )
            remedy = (
                set_voters_command
                if members > 2
                else f"add a third machine or a witness, then run: {set_voters_command}"
            )
            yield warning("keyspaces", name, text, remedy, is_public=True)
        elif available == needed and len(voters) > 1:
            text = (
                f"the keyspace {name} will stop accepting writes if one more voter fails: "
                f"{available} of {len(voters)} can vote"
            )
            yield warning("keyspaces", name, text, restore_remedy, is_public=True)
    ages_ms = [node.time_ms(api.now()) - timestamp_ms(timestamp) for timestamp in node.timestamps_in_doubt()]
    if stuck := [age_ms for age_ms in ages_ms if age_ms > IN_DOUBT_LONG_MS]:
        text = (
            f"transactions in doubt are keeping their keys locked: {len(stuck)} in total, "
            f"the oldest for {max(stuck) // 1000} s"
        )
        remedy = (
            "these undecided transactions finish once a majority of their voters can reach each other; "
            "to see them, run: "
            "peernode txn list"
        )
        yield problem("transactions", "", text, remedy, is_public=True)


def check_replication(api: Api) -> Iterator[NodeFinding]:
    """Yield findings for seeds that refuse this node."""
    own_name = api.node.config.name
    for address, failure in api.runtime.links.dialer.refusing_seeds.items():
        text = f"the seed {address} refuses this node: {failure.detail}"
        yield warning(
            "ports", f"{own_name} {address}", text, "remove this address from --seed", is_public=True
        )
