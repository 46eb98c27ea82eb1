"""The interface through which `status`, `health`, `/readyz`, `sync` and `ok-to-stop` query a member or a leaf."""

from __future__ import annotations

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
    """How this node's writes compare with those of the nodes that it exchanges them with."""

    reasons: list[str]
    """Why this node and the others are not known to have the same writes."""
    peers: dict[NodeId | None, SyncPeer]
    """The sync state of each compared node.

    The key None stands for a leaf's member, which is not in its member list.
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
    """What a node can say about its connection, its data and its safety to stop.

    Members and leaves implement it. No method has a default, so a new one needs an answer from both.

    The core of a leaf is a cluster of one, which would find itself connected, in sync and safe to stop at all times.
    """

    # Whether this node reaches the cluster

    @abstractmethod
    def is_cut_off(self) -> bool:
        """Return whether no member responds although one should."""

    @abstractmethod
    def describe_self(self) -> str:
        """Return the explanation of this node's state for its own row in the member list (the field `why`)."""

    @abstractmethod
    def own_attendance(self, recorded: Attendance) -> tuple[Attendance, str]:
        """Return whether and since when this node is cut off from its cluster, and why.

        `recorded` is what the core has recorded about that.
        """

    @abstractmethod
    def uplink_status(self) -> LeafStatus | None:
        """Describe a leaf's link to its member. A member returns None."""

    @abstractmethod
    def uplink_silent_ms(self) -> int | None:
        """Return how long ago a leaf last heard its member, or None without a link.

        A silent link still counts as up.
        """

    @abstractmethod
    def findings(self) -> Iterator[NodeFinding]:
        """Yield the problems for `health` that only a member, or only a leaf, can have."""

    # Whether it has everything

    @abstractmethod
    def completeness(self) -> tuple[str, str]:
        """Return how complete the store is, as `status` shows it, and what its first sync waits for, or ""."""

    @abstractmethod
    def unready_reasons(self) -> list[str]:
        """Return why clients should not be sent to this node for lack of data."""

    @abstractmethod
    def compare(self, on_compared: Callable[[Comparison], None], *, is_passive: bool) -> None:
        """Compare this node with the others. If `is_passive`, cause no traffic on metered or relayed links."""

    @abstractmethod
    async def catch_up(self, deadline_s: float) -> CatchUp:
        """Wait until this node has what the reachable nodes have now, at most until that time of trio's clock."""

    # What exists only here

    @abstractmethod
    async def stop_verdict(self, own: OwnReports) -> StopVerdict:
        """Judge whether all data stays available without this node, including its own latest writes, `own`."""

    @abstractmethod
    def copies_of(
        self, keyspace: str, entry: Entry, blob_holders: Collection[NodeId] | None, rows_max: int
    ) -> KeyCopies:
        """Return which nodes have this version of a key, and which lack it.

        If it names blobs, `blob_holders` are the nodes that have confirmed them, this one included. A collection
        with more than `rows_max` rows is not checked row by row.
        """
