"""Effects, the actions that the core requests from the runtime.

An effect that only one component emits is defined with that component. The runtime must perform effects in order,
and may drop or delay only `Send`. The rows of one `Stage` are stored atomically.
"""

from enum import StrEnum

import msgspec

from ..errors import CloseReason, Outcome
from ..types import CommitNumber, LinkId, NodeId
from .rows import Entry, StoreRow


class Effect(msgspec.Struct, frozen=True):
    """Base class of the actions that the core returns for the runtime to perform."""


class Notification(Effect, frozen=True):
    """Base class of the core's effects that the runtime passes to the features that subscribe to their type."""


class Stage(Effect, frozen=True):
    """Store `rows` durably in one transaction, then report `Durable(number)` or `PersistFailed`.

    `Runtime` performs this effect with `ThreadCommitter.submit`.

    Stages are committed in numerical order. If one fails, all later ones fail too, because they were computed from
    rows that do not exist.

    `more_follows` means that no client is waiting for this commit and similar ones are coming, so the store may
    wait briefly to batch them. `only_removes` means that the rows are for requests that only remove data, so the
    store may use its reserve for them even if some have values, such as the rows that reset a counter.
    """

    commit_number: CommitNumber
    rows: tuple[StoreRow, ...]
    more_follows: bool = False
    only_removes: bool = False


class Send(Effect, frozen=True):
    """Queue a frame on some links. A full link may drop a bulk frame, because anti-entropy repairs the loss."""

    links: tuple[LinkId, ...]
    frame: bytes
    bulk: bool = False


class Dial(Effect, frozen=True):
    """Connect to `address`, and report `LinkUp`, `Probed` or `DialFailed`. If `node` is None, accept any member.

    A connection that is not made within `timeout_s` counts as UNREACHABLE. A probe only checks that the node
    responds, within another `timeout_s`, and then disconnects.

    `knock_s` is positive while this node searches for a hub. After a failed handshake, such dials first send a
    *knock*, which is a cheap test of whether the hub is there (peernode/net/knock.py). While knocks get no answer, a
    full handshake is still tried every `knock_s`. A search also accepts a new member that has taken over the address.
    """

    address: str
    node: NodeId | None
    timeout_s: float
    probe: bool = False
    knock_s: float = 0.0


class DialOutcome(StrEnum):
    """Why a dial did not lead to a link."""

    REFUSED = "refused"  # no process listens at the address
    UNREACHABLE = "unreachable"  # no response, or no route
    STALLED = "stalled"  # connected, followed by silence or a reset
    UNEXPECTED_PEER = "stranger"  # a different member or service is at the address
    FAULT = "fault"  # a node is at the address, but rejects us
    SELF = "self"  # the address is our own
    UNRESOLVED = "unresolved"  # no name server answered, so no connection was attempted


class Disconnect(Effect, frozen=True):
    """Send the reason to the peer and close the link. No `LinkDown` follows.

    `final_frame`, if any, is sent first. `proof` is the signed evidence for the reason `cloned` (see `Close`).
    """

    link: LinkId
    reason: CloseReason
    detail: str
    final_frame: bytes = b""
    proof: bytes = b""


class Reply(Effect, frozen=True):
    """Respond to the local client request that `ref` identifies."""

    ref: object
    outcome: Outcome


class MemberChanged(Notification, frozen=True):
    """A member is new, or its state has changed."""

    node: NodeId
    name: str
    state: str
    reason: str


class Synced(Effect, frozen=True):
    """A sync session has completed: this node holds everything that `node` held when the session began.

    `is_source_complete` is false if that member awaited its own first sync.
    """

    node: NodeId
    rows: int
    is_source_complete: bool = True


class EntriesFetched(Effect, frozen=True):
    """A sync session with `peer` has delivered these entries, which are now staged."""

    peer: NodeId
    entries: tuple[Entry, ...]


class EntrySuperseded(Effect, frozen=True, gc=False):
    """An incoming entry lost under last-write-wins against `winner`, the local entry of its key."""

    entry: Entry
    winner: Entry


class StoreAltered(Effect, frozen=True):
    """A scrub found that the store's content differs from the data that this node wrote.

    `keys` is the number of keys found minus the number expected. `is_only_replica` means that the store is a shard
    replica that no other member could repair.
    """

    keys: int
    is_only_replica: bool = False


class Invalidated(Notification, frozen=True, gc=False):
    """Another node has invalidated the cached value of a key, or of all keys that match a glob."""

    node: NodeId
    subject: bytes
    is_glob: bool


class NewChanges(Notification, frozen=True, gc=False):
    """Wake the watchers, because keys have changed or expired."""


class NewEvents(Notification, frozen=True, gc=False):
    """Wake the subscribers, because the replay buffer has new events."""


class EmitLog(Effect, frozen=True):
    """A structured line for the daemon's log: a stable event name, and fields."""

    event: str
    fields: tuple[tuple[str, str], ...]


class Shutdown(Notification, frozen=True):
    """The process may exit: peers have acknowledged its graceful leave, or the wait has timed out."""


class Restart(Effect, frozen=True):
    """Restart this process with a higher run id, because peers know a later run of this node than the current one."""


class Halt(Effect, frozen=True):
    """Stop this process, because it is not safe to continue. `message` explains why to the operator."""

    message: str
    reason: CloseReason
