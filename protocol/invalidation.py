r"""Cache invalidation: notifies every node that entries in its local cache are stale.

An invalidation names a key, or a glob over keys. Order does not matter, because evicting a cached entry too often
is harmless. The message is sent after its author's write batches, so a node that receives it and rereads the store
finds the author's earlier writes. A partitioned node misses the message, and the cache's TTL then bounds the
staleness. On reconnecting, the node either receives the missed invalidations or treats its whole cache as stale
(see gossip.py). Gossip is kept only in memory, so an author stores a mark while an invalidation may not have left
it. If it starts with that mark, it invalidates all keys.

Globs match bytes: `*` matches zero or more bytes, `?` matches one byte, `\` escapes the next byte (and is literal
at the end of a pattern), and every other byte matches itself. There are no character classes, because `[` is common
in keys. Every pattern is valid. Matching never backtracks into a `*`: the earliest match of the text after it
leaves the most input for the rest of the pattern. One key therefore costs at most len(key) * len(pattern) steps.
"""

import re
from collections.abc import Mapping
from typing import Annotated

import msgspec

from .config import Config
from .core.component import Component, InputHandler, MessageHandler
from .core.effects import Invalidated
from .core.rows import MetaRow
from .core.turn import Turn
from .errors import RequestError
from .inputs import Input
from .limits import KEY_BYTES_MAX
from .links.peer import PeerLink
from .membership.cluster_view import ClusterView
from .membership.record import Heartbeat
from .membership.write_behind import DirtySet
from .replica.store import Store
from .types import Payload
from .wire.envelope import UnverifiedEnvelope
from .wire.registry import MessageRoute, MessageStream


class Invalidate(Input, frozen=True, gc=False):
    """Invalidate a key, or all keys that match a glob, in the caches of all other nodes."""

    subject: bytes
    is_glob: bool


class Invalidation(Payload, frozen=True):
    """The gossip message that invalidates the cached key `subject` or, with `is_glob`, all keys that match it."""

    subject: Annotated[bytes, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX)]
    is_glob: bool


ROUTES = (MessageRoute(30, Invalidation, MessageStream.GOSSIP, bulk=True),)

UNSENT_META_KEY = "invalidation.unsent"
SENT_AFTER_S = 30.0
"""How long it takes until an invalidation is assumed to have reached a peer.

A heartbeat must arrive at least this long after the last invalidation, and after the last link has come up.
"""


class Invalidations(Component):
    """Broadcasts local cache invalidations, and reports those of other nodes."""

    def __init__(self, config: Config, cluster: ClusterView, store: Store) -> None:
        self._cluster = cluster
        self._has_unsent = self._has_lost = bool(store.get_meta(UNSENT_META_KEY))
        self._last_offer_s = 0.0
        """When this node last broadcast an invalidation, or got a new link on which earlier ones can be requested."""
        self._dirty: DirtySet[str] = DirtySet(config.redial_max_s)

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {Invalidate: self._broadcast}

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {Invalidation: self._on_invalidation}

    def tick(self, turn: Turn) -> None:
        if self._has_lost:
            self._has_lost = False
            self._broadcast(turn, Invalidate(b"*", is_glob=True))

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        self._last_offer_s = turn.now.mono_s

    def on_heartbeat(self, turn: Turn, link: PeerLink, heartbeat: Heartbeat) -> None:
        if self._has_unsent and turn.now.mono_s >= self._last_offer_s + SENT_AFTER_S:
            self._has_unsent = False
            self._dirty.add(UNSENT_META_KEY)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._dirty.on_commit_failed(turn.now.mono_s, [UNSENT_META_KEY] if self._has_unsent else [])

    def end_turn(self, turn: Turn) -> None:
        if self._dirty.pop_due(turn.now.mono_s):
            turn.stage(MetaRow(UNSENT_META_KEY, b"1" if self._has_unsent else b""))

    def _broadcast(self, turn: Turn, request: Invalidate) -> None:
        """Gossip an invalidation, even if no member is known yet: nodes serve their caches before they have met."""
        turn.broadcast(self._cluster.links(), Invalidation(request.subject, request.is_glob))
        self._last_offer_s = turn.now.mono_s
        if not self._has_unsent:
            self._has_unsent = True
            self._dirty.add(UNSENT_META_KEY)

    def _on_invalidation(
        self, turn: Turn, _: PeerLink, envelope: UnverifiedEnvelope, message: Invalidation
    ) -> None:
        turn.emit(Invalidated(envelope.author, message.subject, message.is_glob))


GLOB_TOKEN = re.compile(rb"(\*+|\?)|\\?(.)", re.DOTALL)
"""One token of a glob: a run of `*`, a `?`, or a literal byte with an optional backslash before it."""


class Glob:
    """A pattern for keys. Every key that matches begins with `prefix`."""

    def __init__(self, pattern: bytes) -> None:
        self.pattern = pattern
        self.prefix, expression = _translate(pattern)
        self._match = re.compile(expression, re.DOTALL).fullmatch

    def matches(self, key: bytes) -> bool:
        return self._match(key) is not None


def _translate(pattern: bytes) -> tuple[bytes, bytes]:
    """Return the literal prefix of a glob, and an equivalent regular expression.

    The expression uses atomic groups to prevent backtracking.
    """
    prefix, is_literal = b"", True
    segments = [b""]  # the parts of the pattern between `*` wildcards
    for wildcard, byte in GLOB_TOKEN.findall(pattern):
        is_literal = is_literal and not wildcard
        if is_literal:
            prefix += byte
        if wildcard.startswith(b"*"):
            segments.append(b"")
        else:
            segments[-1] += b"." if wildcard else re.escape(byte)
    if len(segments) == 1:
        return prefix, segments[0]
    first, *middle, last = segments
    return prefix, first + b"".join(b"(?>.*?" + segment + b")" for segment in middle) + b".*" + last
