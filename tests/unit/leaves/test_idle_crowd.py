"""The periodic tasks of a member work only for the leaves, logins and keyspaces that need it."""

from collections import Counter
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from peernode.api.access.control import AccessControl, ClientOrigin, Login
from peernode.bridges.sql_keep.copies.collector.loop import Collector
from peernode.features.blobs import collector as blobs
from peernode.features.blobs.auditor import Auditor
from peernode.features.leaves.acceptor import SWEEP_S, LeafAcceptor
from peernode.features.leaves.link import LeafLink
from peernode.features.locks.lease_tracking import LeaseObserver
from peernode.protocol.access.rights import Rights
from peernode.protocol.access.rows import CredentialKind, UserCredential
from peernode.protocol.core.rows import Entry
from peernode.protocol.features.blobs.catalog import BlobCatalog, ChunkLease, KeyspaceBlobs
from peernode.protocol.features.leaves.member.receipts import RECEIPT_PREFIX
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE


def run_for(seconds: float, task: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        with trio.move_on_after(seconds):
            await task()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> Counter[object]:
    """Return a counter of a method's calls on each object."""
    calls, method = Counter[object](), getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda self, *args: calls.update([self]) or method(self, *args))
    return calls


def test_a_silent_link_is_visited_rarely_but_pinged_and_closed_in_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A visit in each sweep would be 170 visits."""
    visits, pings_s, ends_s = count_calls(monkeypatch, LeafLink, "keep_alive"), list[float](), list[float]()
    monkeypatch.setattr(LeafLink, "_write", lambda *_: pings_s.append(trio.current_time()))

    async def sweep() -> None:
        acceptor, link = LeafAcceptor.__new__(LeafAcceptor), LeafLink(Mock(), 1, b"leaf", Mock())
        acceptor._links, acceptor._due_s = {link.peer: [link]}, {link: 0.0}
        link.close = lambda *_: ends_s.append(trio.current_time()) or acceptor._links.clear()
        await acceptor._sweep()

    run_for(170, sweep)
    assert 50 < pings_s[0] <= 50 + 2 * SWEEP_S and 150 <= ends_s[0] <= 150 + SWEEP_S
    assert visits.total() < 12


def test_only_open_logins_with_an_expiry_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """The credentials of leaves never expire."""
    checks, access = count_calls(monkeypatch, UserCredential, "is_expired"), AccessControl(api := Mock())
    api.node.time_ms.return_value = 1
    lasting, expiring, closed = logins = [
        Login(
            "u", UserCredential(CredentialKind.CLIENT, b"id", expires_ms=ms), ClientOrigin("leaf"), Rights()
        )
        for ms in (0, 5, 6)
    ]
    for login in logins:
        access.track(login, Mock())
    access.untrack(closed)
    run_for(1, access._close_expired)
    assert checks[expiring.credential] and not checks[lasting.credential] + checks[closed.credential]


def test_only_keyspaces_with_leases_are_searched_for_expired_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """The end of a lease makes a collection due."""
    searches, catalog = count_calls(monkeypatch, KeyspaceBlobs, "expire_leases"), BlobCatalog()
    idle, leased = catalog[1], catalog[2]
    leased.leases[b"upload"] = ChunkLease(expires_s=2)
    collector = blobs.Collector(Mock(catalog=catalog), Mock())
    with collector.paused():
        run_for(5, collector.run)
    assert leased.is_collection_due(5) and not leased.leases and not searches[idle]


def test_keyspaces_share_the_jobs_of_an_audit() -> None:
    """Each is still measured, also beside one whose files cannot be listed."""
    catalog, jobs = BlobCatalog(), list[object]()
    catalog.update({keyspace: KeyspaceBlobs(keyspace) for keyspace in range(1000)})

    async def run(work: Callable[[], object]) -> object:
        jobs.append(work)
        return work()

    disk = Mock(run=run, bytes_stored=Counter())
    disk.files.hashes.side_effect, disk.files.size.return_value = [PermissionError, *[[b"chunk"]] * 999], 7
    run_for(1, Auditor(Mock(catalog=catalog, disk=disk), Mock()).audit)
    assert disk.bytes_stored == dict.fromkeys(range(1, 1000), 7) and len(jobs) < 50


@pytest.mark.parametrize(("key", "wakes"), [(RECEIPT_PREFIX + bytes(64), False), (b"locks", True)])
def test_the_receipt_of_an_upload_does_not_wake_the_observer_of_locks(key: bytes, wakes: bool) -> None:
    """The observer would search all keyspaces, and save its file."""
    observer = LeaseObserver.__new__(LeaseObserver)
    observer._keyspaces, observer._has_changed = {}, trio.Event()
    observer.on_durable([Mock(rows=[Mock(Entry, keyspace=SYSTEM_KEYSPACE, key=key)])])
    assert observer._has_changed.is_set() == wakes


@pytest.mark.parametrize(("count", "rest_s"), [(3, 2), (300, 10), (1000, 29)])
def test_many_keyspaces_are_listed_rarely(monkeypatch: pytest.MonkeyPatch, count: int, rest_s: float) -> None:
    """The interval does not depend on how busy the machine is, and a new keyspace is found within 30 s."""
    monkeypatch.setattr(
        "peernode.bridges.sql_keep.copies.collector.loop.time", SimpleNamespace(monotonic=float)
    )
    collector = Collector.__new__(Collector)
    collector._bridge, collector._prefix, collector._adopt = Mock(), "till/", Mock()
    collector._bridge.node.keyspaces.return_value = [{"name": "till/a", "defined": True}] * count
    collector._survey()
    assert collector._survey_due_s == rest_s
