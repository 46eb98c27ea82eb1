"""The interface through which `status`, `health`, `/readyz`, `sync` and `ok-to-stop` query a member or a leaf."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator
from typing import Literal, NamedTuple, TypedDict

from peernode.protocol.core.rows import Entry
from peernode.protocol.features.claims.stopping import OwnReports, StopVerdict
from peernode.protocol.features.claims.survey import Survey
from peernode.protocol.lifecycle.roster import Attendance
from peernode.protocol.types import NodeId

from ...responses import LeafStatus, NodeFinding, SyncPeer


class Comparison(NamedTuple):
    """The result of checking whether this node has the same writes as the nodes with which it replicates."""

    reasons: list[str]
    """Why this node and the others are not known to have the same writes."""
    peers: dict[NodeId | None, SyncPeer]
    """The sync state of each compared node, by node id.

    A leaf uses the key None for the member to which it connects, because that node is not in the leaf's member list.
    """
    unasked: Collection[NodeId] = ()
    """The peers that must not be asked about their blobs."""


class CatchUp(NamedTuple):
    """The result of waiting for the writes of all reachable nodes: what this node still lacks."""

    survey: Survey
    unreachable: list[str]
    reasons: list[str]
    is_behind: bool
    """Whether this node still lacks writes that further waiting can bring."""
    is_answered: bool = True
    """False if this node is a leaf, and its member has not answered."""


class KeyCopies(TypedDict):
    """Where one version of a key is. `missing` names the nodes that lack it.

    `holders` names the other members that have confirmed the version and its blob.
    """

    state: Literal["synced", "syncing", "not synced"]
    missing: list[str]
    holders: list[str]


class NodeClaims(ABC):
    """The interface through which a node reports whether it is connected, in sync and safe to stop.

    Members and leaves each have an implementation. No method has a default, so a new one must be written for both.

    A leaf needs its own implementation because its protocol core runs as a single-node cluster, which would always
    consider itself connected, in sync and safe to stop.
    """

    # Whether this node reaches the cluster

    @abstractmethod
    def is_cut_off(self) -> bool:
        """Return whether this node reaches no member of its cluster, although it expects to reach one."""

    @abstractmethod
    def describe_self(self) -> str:
        """Return the explanation of this node's state for its own row in the member list (the field `why`)."""

    @abstractmethod
    def own_attendance(self, recorded: Attendance) -> tuple[Attendance, str]:
        """Return whether and since when this node is cut off from its cluster, and a text that explains its state.

        `recorded` is this node's presence as the protocol core has recorded it. A leaf that is cut off overrides it.
        """

    @abstractmethod
    def uplink_status(self) -> LeafStatus | None:
        """Describe a leaf's link to its member. A member returns None."""

    @abstractmethod
    def uplink_silent_ms(self) -> int | None:
        """Return how long ago a leaf last received data from its member, or None if this node has no such link.

        A link counts as connected even while nothing arrives on it.
        """

    @abstractmethod
    def findings(self) -> Iterator[NodeFinding]:
        """Yield the problems for `health` that only a member, or only a leaf, can have."""

    # Whether it has everything

    @abstractmethod
    def completeness(self) -> tuple[str, str]:
        """Return the state of the store as `status` shows it, such as "filling" or "current", and an explanation.

        The explanation says what the node's initial sync is waiting for, and is "" if there is nothing to wait for.
        """

    @abstractmethod
    def unready_reasons(self) -> list[str]:
        """Return why clients should not be sent to this node for lack of data."""

    @abstractmethod
    def compare(self, on_compared: Callable[[Comparison], None], *, is_passive: bool) -> None:
        """Check whether this node has the same writes as the other nodes, and pass the result to `on_compared`.

        With `is_passive`, the check causes no traffic on metered or relayed links.
        """

    @abstractmethod
    async def catch_up(self, deadline_s: float) -> CatchUp:
        """Wait until this node has all writes that the reachable nodes have now, and return what it still lacks.

        The wait ends at `deadline_s` at the latest, which is a time on trio's clock.
        """

    # What exists only here

    @abstractmethod
    async def stop_verdict(self, own: OwnReports) -> StopVerdict:
        """Decide whether all data stays available if this node stops, including the node's latest writes.

        `own` describes this node's stores at the time when the check was requested.
        """

    @abstractmethod
    def copies_of(
        self, keyspace: str, entry: Entry, blob_holders: Collection[NodeId] | None, rows_max: int
    ) -> KeyCopies:
        """Return which nodes have the version `entry` of a key, and which lack it.

        If the value refers to blobs, `blob_holders` are the nodes that have confirmed having them, which may include
        this node. A collection with more than `rows_max` rows is not checked row by row.
        """
