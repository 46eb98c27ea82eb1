"""`Fleet`: a simulated cluster with leaves. A leaf link is two ordered queues, which a script can hold or break."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from math import inf

from msgspec.structs import replace

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.access.rows import AccessRow, CredentialKind, UserCredential
from peernode.protocol.core.blob_format import BlobRef
from peernode.protocol.core.effects import Effect, Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.features.leaves import link as links
from peernode.protocol.inputs import CreateKeyspace
from peernode.protocol.lifecycle.users import ChangeAccess
from peernode.protocol.node import Node
from peernode.protocol.types import LinkId, NodeId

from ..cluster.checks import InvariantChecker, require
from ..cluster.fakes import Authority, Disk, FakeKeys
from ..cluster.hosts import Host, Plan
from ..cluster.scenarios.membership import all_alive, all_reached, start_cluster
from ..cluster.simulation import Swarm

GC_AGE_S = 3.0
KEYSPACES = {"data": "lww", "first": "fww", "both": "manual"}
REDIAL_S = 0.3


def usual_grants(name: str) -> dict[bytes, Level]:
    """Return the levels by prefix, which are the same in all keyspaces. The leaf `x` lies."""
    shared = {} if name == "x" else {b"shared/": Level.WRITE}
    return {b"prices/": Level.READ, name.encode() + b"/": Level.WRITE, **shared}


@dataclass(eq=False)
class Link:
    """A leaf link. What was sent on an abandoned one may still reach the member."""

    id: LinkId
    leaf: Host
    member: Host
    member_boot: int
    user: str
    up: deque[bytes] = field(default_factory=deque)
    down: deque[links.SendLeafPayload] = field(default_factory=deque)
    holds_up: bool = False
    holds_down: bool = False
    is_abandoned: bool = False
    is_closed: bool = False
    bytes_down: int = 0


class Absent:
    """Stands in for the watchers and subscribers of the cluster simulator."""

    def subscribe(self, host: Host) -> None: ...
    def hear(self, host: Host) -> None: ...


class TurnChecks(InvariantChecker):
    """The checks of a single turn. Those of stored rows assume rising timestamps and no purges."""

    def check_coverage(self) -> None: ...


class Fleet(Swarm):
    """Running members, the honest leaves `a` and `b`, and the user `x`. Subclasses check the invariants."""

    def __init__(self, seed: int, members: int = 3, tombstones_kept: int = 0) -> None:
        plan = Plan(
            nodes=members,
            faults_s=0,
            tombstones_kept=tombstones_kept,
            tombstone_age_s=GC_AGE_S,
            sync_rows_max=16,
        )
        super().__init__(seed, plan, self._build_node)
        self.watchers = self.subscribers = Absent()
        self.checks = TurnChecks(self.hosts)
        self.members = list(self.hosts.values())
        for member in self.members:
            member.data_dir_id = b"first machine"
        self.a, self.b, self.x = (Host(name, FakeKeys(self.authority, name), 0) for name in "abx")
        self.leaves = [self.a, self.b]
        self.by_id |= {leaf.keys.node_id: leaf for leaf in self.leaves}
        self.links: dict[LinkId, Link] = {}
        self.uplinks: dict[Host, Link] = {}
        self._unconfirmed_changes: set[AccessRow] = set()
        self.grants: dict[str, dict[bytes, Level]] = {}
        self.logins = {it.name: (it.name, it.keys.node_id) for it in (*self.leaves, self.x)}
        """The user and the client key of each leaf."""
        self.stuck_blobs: set[BlobRef] = set()
        """The blobs for which no member has room."""
        self.supplied_blobs: set[BlobRef] = set()
        self.redials = False
        self._link_ids = count(1)

    def _build_node(self, config, *rest) -> Node:
        return Node(replace(config, is_leaf=config.name not in self.hosts), *rest)

    def enroll(self) -> None:
        """Start all nodes, create the keyspaces and users, and let the leaves fill from the first member."""
        start_cluster(self)
        self._set_up_cluster()
        for leaf in self.leaves:
            self.boot(leaf)
            self.connect(leaf, self.members[0])
        self.until(lambda: all(map(self.is_settled, self.leaves)), 5, "converges: the leaves do not fill")

    def replace_cluster(self) -> None:
        """Found an empty cluster on the members' machines, and enroll the leaves there. They do not connect yet."""
        authority = Authority(self.rng.randbytes(8))
        for member in self.members:
            self.crash(member)
            member.keys, member.disk = FakeKeys(authority, member.name), Disk()
            member.seeds, member.known_peers = (), None
            self.by_id[member.keys.node_id] = member
        self.boot(self.members[0])
        for member in self.members[1:]:
            self.boot(member, *self.seeds_of(member))
        self.until(lambda: all_alive(self) and all_reached(self), 10, "the new cluster does not form")
        self.logins = {name: (name, NodeId(self.rng.randbytes(32))) for name in self.logins}
        self._set_up_cluster()

    def _set_up_cluster(self) -> None:
        completeness = self.members[0].node.components.replica.completeness
        self.until(lambda: completeness.outdated_error is None, 5, "the first member is not ready")
        for name, policy in KEYSPACES.items():
            if policy != "lww":
                self.ask(self.members[0], CreateKeyspace, name, policy)
        for name in self.logins:
            self.add_user(name, usual_grants(name))
        self.advance(0.3)

    def add_user(self, name: str, grants: dict[bytes, Level]) -> None:
        """Create the user that `logins` has for a leaf."""
        user, client = self.logins[name]
        self.change_access(AccessRow(user))
        self.change_access(AccessRow(user, credential=UserCredential(CredentialKind.CLIENT, client)))
        self.grants.pop(name, None)
        self.set_grants(name, grants)

    def ask(self, host: Host, kind: type, *args: object, **fields: object) -> object:
        """Send a client's request, and return its successful outcome."""
        outcomes: list[object] = []
        self.handle(host, kind(outcomes.append, *args, **fields))
        self.until(lambda: bool(outcomes), 10, f"{host.name} does not answer")
        require(not isinstance(outcomes[0], RequestError), f"{host.name} answers {outcomes[0]}")
        return outcomes[0]

    def change_access(self, row: AccessRow) -> None:
        """Change a user like an operator, who tries again while the member refuses."""

        def on_reply(outcome: object) -> None:
            if isinstance(outcome, RequestError):
                self.at(0.2, lambda: self.change_access(row))
            else:
                self._unconfirmed_changes.remove(row)

        self._unconfirmed_changes.add(row)
        self.handle(self.members[0], ChangeAccess(on_reply, self.rng.randbytes(16), row))

    def set_grants(self, name: str, wanted: dict[bytes, Level]) -> None:
        old, self.grants[name] = self.grants.get(name, {}).items(), wanted
        for is_removal, changed in ((False, wanted.items() - old), (True, old - wanted.items())):
            for prefix, level in sorted(changed):
                for keyspace in KEYSPACES:
                    permission = Permission(level, Scope.KEYS, keyspace, prefix)
                    self.change_access(AccessRow(self.logins[name][0], is_removal, permission))
        self.until(lambda: not self._unconfirmed_changes, 10, "grants are not stored")

    def is_settled(self, leaf: Host) -> bool:
        status = leaf.node.components.uplink.status()
        return status.is_compared and not status.waiting_rows

    def soon(self, condition: Callable[[], bool], within_s: float) -> bool:
        """Advance time until `condition` holds, or at most by `within_s`, and return whether it does."""
        until_s = self.now + within_s
        while not (holds := condition()) and self.now < until_s:
            self.advance(0.05)
        return holds

    def step_until(self, condition: Callable[[], bool]) -> None:
        until_s = self.now + 10
        while not condition():
            require(self.now < until_s, "it never happens")
            self._run_until(self._heap[0][0])

    # Machines

    def restart(self, host: Host, disk: Disk | None = None) -> None:
        """Kill a node and start it again, from a copy of `disk` if that is given. The copy goes unnoticed."""
        self.crash(host)
        if disk is not None:
            host.disk = disk.copy()
        self.boot(host)

    def crash(self, host: Host, *, power: bool = True) -> None:
        super().crash(host, power=power)
        host.tick_due = (
            inf  # a node without peers gets no input that would schedule the first tick of its next start
        )
        for link in list(self.links.values()):
            if link.member is host:
                self.close(link)
        self.disconnect(host)

    def cut_off(self, member: Host) -> Callable[[], None]:
        """Cut the paths between a member and all others, and return the function that heals them."""
        others = [it.name for it in self.members if it is not member]
        paths = [path for it in others for path in ((member.name, it), (it, member.name))]
        self.block(*paths)
        return lambda: self.unblock(*paths)

    def store(self, host: Host, stage: Stage) -> None:
        host.disk.apply(stage.rows)
        self.on_stored(host, [row for row in stage.rows if isinstance(row, Entry)])

    def on_stored(self, host: Host, entries: list[Entry]) -> None: ...
    def on_sent(self, link: Link, payload: bytes) -> None: ...

    # Leaf links

    def connect(self, leaf: Host, member: Host) -> Link:
        self.disconnect(leaf)
        user, client = self.logins[leaf.name[0]]
        link = self.uplinks[leaf] = Link(LinkId(next(self._link_ids)), leaf, member, member.boot_count, user)
        self.links[link.id] = link
        self.handle(member, links.LeafConnected(link.id, client, user))
        self.handle(leaf, links.UplinkConnected(link.id, member.keys.node_id, member.keys.cluster_id))
        return link

    def disconnect(self, leaf: Host) -> None:
        """End a leaf's link. The member notices half a second later."""
        if (link := self.uplinks.pop(leaf, None)) is not None:
            link.is_abandoned = True
            self.handle(leaf, links.LeafLinkDown(link.id))
            self.at(0.5, lambda: self.close(link))
            self.at(REDIAL_S, lambda: self.redial(leaf))

    def close(self, link: Link) -> None:
        if self.links.pop(link.id, None) is not None:
            link.is_closed = True
            if link.member.boot_count == link.member_boot:
                self.handle(link.member, links.LeafLinkDown(link.id))
            if self.uplinks.get(link.leaf) is link:
                self.disconnect(link.leaf)

    def redial(self, leaf: Host) -> None:
        running = [member for member in self.members if member.node is not None]
        if self.redials and running and leaf.node is not None and leaf not in self.uplinks:
            self.connect(leaf, self.rng.choice(running))

    def release(self, link: Link) -> None:
        link.holds_up = link.holds_down = False
        for _ in range(len(link.up) + len(link.down)):
            self._deliver_later(link, is_up=True)
            self._deliver_later(link, is_up=False)

    def _perform(self, host: Host, effect: Effect) -> None:
        if not isinstance(effect, links.SendLeafPayload | links.CloseLeafLink | links.FetchLeafBlob):
            super()._perform(host, effect)
        elif (link := self.links.get(effect.link)) is None:
            return
        elif isinstance(effect, links.CloseLeafLink):
            is_fault = effect.reason is links.LeafCloseReason.PROTOCOL and link.leaf is not self.x
            require(not is_fault, f"protocol: {host.name} closes an honest link: {effect.detail}")
            self.at(0.001, lambda: self.close(link))
        elif isinstance(effect, links.FetchLeafBlob):
            self.at(self.rng.uniform(0.01, 0.2), lambda: self._supply_blob(link, effect))
        elif host is link.leaf:
            link.up.append(effect.payload)
            self._deliver_later(link, is_up=True)
        else:
            self.on_sent(link, effect.payload)
            link.down.append(effect)
            link.bytes_down += len(effect.payload)
            self._deliver_later(link, is_up=False)

    def _supply_blob(self, link: Link, fetch: links.FetchLeafBlob) -> None:
        """Stand in for the transfer of a blob's chunks."""
        if link.is_closed or link.is_abandoned:
            return
        problem = "the member has no room for the blob" if fetch.ref in self.stuck_blobs else ""
        if not problem:
            blobs = link.member.node.components.blobs.catalog[fetch.keyspace]
            blobs.set_complete(blobs.pin(fetch.ref, self.now))
            self.supplied_blobs.add(fetch.ref)
        self.handle(link.member, links.LeafBlobFetched(link.id, problem))

    def _deliver_later(self, link: Link, *, is_up: bool) -> None:
        self.at(
            self.rng.uniform(0.001, 0.03),
            lambda: self._deliver_up(link) if is_up else self._deliver_down(link),
        )

    def _deliver_up(self, link: Link) -> None:
        if link.up and not (link.holds_up or link.is_closed):
            self.handle(link.member, links.LeafPayloadReceived(link.id, link.up.popleft()))

    def _deliver_down(self, link: Link) -> None:
        if link.down and not (link.holds_down or link.is_closed or link.is_abandoned):
            sent = link.down.popleft()
            self.handle(link.leaf, links.LeafPayloadReceived(link.id, sent.payload))
            if sent.reports_drain:
                self.handle(link.member, links.LeafLinkDrained(link.id))
