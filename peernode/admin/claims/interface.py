"""The questions on which `status`, `health`, `/readyz`, `sync` and `ok-to-stop` base their claims."""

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
    """Why they are not known to be the same."""
    peers: dict[NodeId | None, SyncPeer]
    """A row for each of those nodes. The key None stands for a leaf's member, which is not in its member list."""
    unasked: Collection[NodeId] = ()
    """The peers that must not be asked about their blobs."""


class CatchUp(NamedTuple):
    """What this node lacks after it has waited for the writes of all nodes that it reaches."""

    survey: Survey
    unreachable: list[str]
    reasons: list[str]
    is_behind: bool
    """Whether further waiting can help."""
    is_answered: bool = True
    """False if this node reaches the cluster through one member, and that member has not answered."""


class KeyCopies(TypedDict):
    """Where one version of a key is. `missing` names the nodes that lack it.

    `holders` names the other members that have confirmed the version and its blob.
    """

    state: Literal["synced", "syncing", "not synced"]
    missing: list[str]
    holders: list[str]


class NodeClaims(ABC):
    """The evidence for a node's claims. No method has a default, so a new claim needs an answer from both kinds.

    The core of a leaf is a cluster of one, which would find itself connected, in sync and safe to stop at all times.
    """

    # Whether this node reaches the cluster

    @abstractmethod
    def is_cut_off(self) -> bool:
        """Return whether no member responds although one should."""

    @abstractmethod
    def describe_self(self) -> str:
        """Return the `why` of this node's own row in the member list."""

    @abstractmethod
    def own_attendance(self, recorded: Attendance) -> tuple[Attendance, str]:
        """Return this node's own row of the roster and its `why`, given what the core has recorded for it."""

    @abstractmethod
    def uplink_status(self) -> LeafStatus | None:
        """Describe the link to the one member through which this node reaches the cluster, if it needs one."""

    @abstractmethod
    def uplink_silent_ms(self) -> int | None:
        """Return how long ago that member was last heard, if it is connected. A silent link still counts as up."""

    @abstractmethod
    def findings(self) -> Iterator[NodeFinding]:
        """Yield the problems for `health` that only this kind of node can have."""

    # Whether it has everything

    @abstractmethod
    def completeness(self) -> tuple[str, str]:
        """Return the `completeness` of `status`, and what the first sync waits for, or ""."""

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
        """Judge whether everything stays available without this node, with all the writes in `own`."""

    @abstractmethod
    def copies_of(
        self, keyspace: str, entry: Entry, blob_holders: Collection[NodeId] | None, rows_max: int
    ) -> KeyCopies:
        """Return who has this version of a key, and who lacks it.

        If it names blobs, `blob_holders` are the nodes that have confirmed them, this one included. A collection
        with more than `rows_max` rows is not checked row by row.
        """
