"""Tracks the heads that peers have announced and this store has not reached, and decides when to pull them."""

from collections.abc import Callable, Iterator, Mapping
from math import inf

import msgspec
from msgspec.structs import replace

from ..config import Config
from ..limits import ORIGINS_MAX
from ..links.peer import PeerLink
from ..replica.store import Origin
from ..replica.version_vector import VersionVector
from ..types import LinkId, NodeId


class AnnouncedHead(msgspec.Struct, frozen=True):
    """A sequence number that a peer has announced for an origin, and that is not durable locally.

    It is tracked even while its entries are staged, because their commit may fail. `tried_link` is the link from
    which it was last pulled, and `tried_head` is the sequence number that this pull was to reach. `relay_link` is the
    link on which a peer has relayed an entry with the announced number. It is tried once if no peer has announced the
    head. If entries were omitted because this node's disk is full, the head is pulled again only if it advances, and
    not before `omitted_until_s`.
    """

    head: int
    since_s: float
    tried_link: LinkId | None = None
    tried_head: int = 0
    relay_link: LinkId | None = None
    omitted_until_s: float = inf


class MissingHeads(dict[Origin, AnnouncedHead]):
    """The highest announced head of each origin whose entries are awaited. Some may have been reached since.

    `peer_head` returns the head of an origin that one of the peers in `links` has announced.
    """

    def __init__(
        self,
        config: Config,
        versions: VersionVector,
        links: Mapping[LinkId, PeerLink],
        peer_head: Callable[[NodeId, Origin], int],
    ) -> None:
        super().__init__()
        self._config = config
        self._versions = versions
        self._links = links
        self._peer_head = peer_head

    @property
    def deadline_s(self) -> float:
        return min((head.since_s for head in self.values()), default=inf) + self._config.catch_up_s

    def add(self, origin: Origin, head: int, now_s: float, relay_link: LinkId | None = None) -> None:
        if head > self._versions.checkpoints.head_of(origin) and len(self) < ORIGINS_MAX:
            missing = self.get(origin, AnnouncedHead(head, now_s))
            if head > missing.head and missing.since_s == inf:
                missing = replace(missing, since_s=max(now_s, missing.omitted_until_s))
            self[origin] = replace(
                missing, head=max(head, missing.head), relay_link=relay_link or missing.relay_link
            )
            self._end_retry_delay(origin, now_s)

    def on_durable(self, now_s: float) -> None:
        for origin in self:
            self._end_retry_delay(origin, now_s)

    def _end_retry_delay(self, origin: Origin, now_s: float) -> None:
        """If the last pull has succeeded, treat a head that was announced since then as newly missing."""
        missing = self[origin]
        if 0 < missing.tried_head <= self._versions.checkpoints.head_of(origin) < missing.head:
            self[origin] = AnnouncedHead(missing.head, now_s, relay_link=missing.relay_link)

    def postpone(self, until_s: float) -> None:
        for origin, missing in self.items():
            self[origin] = replace(missing, since_s=until_s, tried_head=0)

    def on_omitted(self, cut: Mapping[Origin, int], until_s: float) -> None:
        """Stop pulling the heads up to `cut`, of which a full disk has taken all that it can. Postpone the others."""
        for origin, missing in self.items():
            since_s = inf if missing.head <= cut.get(origin, 0) else max(missing.since_s, until_s)
            self[origin] = replace(missing, since_s=since_s, tried_head=0, omitted_until_s=until_s)

    def links_to_pull(self, now_s: float) -> Iterator[LinkId]:
        """Drop the heads that have been reached, and yield a link for each one that gossip has not delivered."""
        for origin, missing in list(self.items()):
            if self._versions.checkpoints.head_of(origin) >= missing.head:
                del self[origin]
            elif now_s >= missing.since_s + self._config.catch_up_s:
                yield from self._choose_link(origin, missing, now_s)

    def _choose_link(self, origin: Origin, missing: AnnouncedHead, now_s: float) -> Iterator[LinkId]:
        """Yield the link to the peer with the highest head. On a tie, prefer one other than the one tried last."""
        heads = [
            (self._peer_head(link.peer, origin), link.id != missing.tried_link, link.id)
            for link in self._links.values()
        ]
        head, _, link = max(heads, default=(0, False, None))
        if link is None or head <= self._versions.checkpoints.head_of(origin):
            del self[origin]
            if missing.relay_link is not None and self._versions.staged_head(origin) < missing.head:
                yield missing.relay_link
            return
        self[origin] = AnnouncedHead(head, now_s + self._config.sync_idle_s, link, head)
        if self._versions.staged_head(origin) < head:
            yield link
