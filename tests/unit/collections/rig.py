"""A sans-IO test node with helpers for one collection, and for exchanging entries with another such node."""

from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import ExpireCollection, Input, WriteKeys, WriteMembers
from peernode.protocol.keyspaces.definitions import DEFAULT_ID

from ...sim.cluster.fakes import Disk
from ..fixtures.node import Rig, effects_of, outcomes

KEY = b"k"
FULL_KEY = (DEFAULT_ID, KEY)


def add(
    *names: bytes, value: bytes = b"1", kind: CollectionKind = CollectionKind.HASH, expires_ms: int = 0
) -> WriteMembers:
    return WriteMembers("", "default", KEY, kind, tuple((name, value, expires_ms) for name in names))


def remove(*names: bytes, kind: CollectionKind = CollectionKind.HASH) -> WriteMembers:
    return WriteMembers("", "default", KEY, kind, tuple((name, None, 0) for name in names))


def expire(deadline_ms: int) -> ExpireCollection:
    return ExpireCollection("", "default", KEY, deadline_ms)


def overwrite(value: bytes | None, expires_ms: int = 0) -> WriteKeys:
    return WriteKeys.single("", "default", KEY, value, expires_ms)


class Site(Rig):
    """A started node. Its clock advances and its background tasks run only when the test drives them."""

    def __init__(self, name: str = "me", disk: Disk | None = None, run: int = 1, **config: object) -> None:
        super().__init__(name, disk, run, **config)
        self.start()
        self.collections = self.node.queries.root_store.collections

    @property
    def time_ms(self) -> int:
        return self.node.queries.time_ms(self.now)

    def run(self, *events: Input) -> list[object]:
        """Handle the inputs in one turn, commit it, and return the outcomes."""
        return outcomes(self.handle(*events) + self.commit())

    def merge(self, entries: list[Entry]) -> None:
        """Stage entries of other nodes."""
        turn = self.node.begin(self.now)
        for entry in entries:
            self.node.components.replica.merge(turn, entry.origin, [entry])
        self.staged += effects_of(self.node.finish(turn), Stage)

    def pull(self, other: Site) -> None:
        self.merge([it for it in other.disk.entries.values() if it.node != self.keys.node_id])
        self.commit()

    def names(self) -> list[bytes]:
        """Return the member names in insertion order, after checking that index, point reads and scan agree."""
        index = self.collections.index(FULL_KEY, self.time_ms)
        page = self.collections.page(FULL_KEY, None, 1_000_000, self.time_ms)
        assert not isinstance(index, RequestError) and not isinstance(page, RequestError)
        assert {it.name: it for it in page.members} == dict(index.members.items())
        assert all(self.collections.member(FULL_KEY, it.name, self.time_ms) == it for it in page.members)
        assert sorted(index.names) == sorted(index.members)
        assert (self.collections.state(FULL_KEY, self.time_ms) is None) == (not page.members)
        return list(index.members)


def run_in_order(*steps: tuple[Site, Input]) -> None:
    """Run each step on its node, 10 ms after the one before."""
    sites = {site for site, _ in steps}
    for site, event in steps:
        now_s = max(it.now_s for it in sites) + 0.01
        for it in sites:
            it.now_s = now_s
        assert not isinstance(site.run(event)[0], RequestError)


def converged(a: Site, b: Site) -> list[bytes]:
    """Exchange all entries, and return the names on which both nodes then agree."""
    a.now_s = b.now_s = max(a.now_s, b.now_s)
    a.pull(b)
    b.pull(a)
    assert a.names() == b.names()
    return a.names()
