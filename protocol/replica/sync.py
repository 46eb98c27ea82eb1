"""Sync, the receiving half: fetches the entries of a peer that are missing here, piece by piece.

`Pull` tells the peer our vector. Each further `Chunk` is asked for with `More` when the one before is durable, so
nothing piles up on either side, and a slow disk slows the sender down. Only one session runs at a time; the others
wait, and find little left when their turn comes.

The first chunk brings the vector of the sender's cut. It counts when the last one is stored: only then may our own
vector advance (see serving.py and walk.py for the sender). It does not count when anything was held back, as the
sender left out what the held entry had superseded.

A session begins when a link comes up, and when an announced head does not arrive in time; never because two digests
differ while both are moving. A broken session goes on later where it stopped: with every chunk we store how far we
have come through that peer's store, and tell it so when we meet the same store again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from ..config import Config
from ..effects import MarkRow, Synced
from ..errors import Fault, Refused, RemoteFault
from ..limits import ORIGINS_MAX
from ..part import Hear, Part, by_link
from ..turn import Turn
from ..types import CommitNumber, LinkId, NodeId, Payload, node_text
from ..wire.fields import COUNTER_MAX, Head, Heads
from .first_sync import FirstSync
from .messages import Chunk, Floor, Holding, More, Pull, as_heads, as_vector
from .replica import Replica
from .settling import Settling
from .store import Origin, Store

if TYPE_CHECKING:
    from ..links.peer import PeerLink
    from ..membership.record import Heartbeat

RESUME_MARK = "resume"

EVERYTHING = 1
"""As `above`: each entry has a later stamp."""


class Resume(msgspec.Struct, frozen=True):
    """How far a session has come through one store. It is stored together with the rows that the session brought."""

    node: NodeId
    lineage: int
    heads: Heads


class Ask(msgspec.Struct, frozen=True):
    """A session that waits for its turn.

    `audits`: it asks for late stamps (see `Pull.above`). `compares`: for all that differs (see `Pull.hashes`).
    """

    link: LinkId
    known_run: int = 0
    audits: bool = False
    compares: bool = False


class Pulling(msgspec.Struct):
    """The session that runs."""

    link: LinkId
    node: NodeId
    session: int
    progress_s: float
    told_s: float
    above: int = 0
    index: int = 0
    staged: CommitNumber | None = None
    """The commit of the last chunk, until it is durable. The next one is not asked for before that."""
    rows: int = 0
    cut: dict[Origin, int] = {}
    started_at: dict[Origin, int] = {}
    floor: dict[Origin, int] = {}
    held_back: bool = False
    """Whether an entry was held back. Then what it superseded was not sent, and the cut does not count."""
    compares: bool = False

    @property
    def percent(self) -> int:
        """How much of what was missing has come, in percent. Superseded entries count as come."""
        lacking = sum(max(0, head - self.started_at.get(origin, 0)) for origin, head in self.cut.items())
        came = 0
        for origin, head in self.floor.items():
            came += max(0, min(head, self.cut.get(origin, 0)) - self.started_at.get(origin, 0))
        return 100 * came // lacking if lacking else 0


class Wanted(msgspec.Struct, frozen=True):
    """A head that was announced, and that is not durable here. What is only staged may still be lost.

    `asked`: the link on which it was asked for in vain.
    """

    head: int
    since_s: float
    asked: LinkId | None = None


class Lag(msgspec.Struct, frozen=True):
    """How many entries this node lacks of a peer, and the other way round. Superseded ones count, too."""

    behind: int
    ahead: int
    last_sync_ms: int | None
    percent: int | None  # of the session that runs


class Sync(Part):
    """Decides what to pull, and from whom; and knows which heads the peers have."""

    def __init__(
        self, config: Config, replica: Replica, store: Store, settling: Settling, first: FirstSync
    ) -> None:
        self._config, self._replica, self._store = config, replica, store
        self._settling, self._first = settling, first
        self._links: dict[LinkId, NodeId] = {}
        self._runs: dict[LinkId, int] = {}
        self._pulling: Pulling | None = None
        self._queue: deque[Ask] = deque()
        self._wanted: dict[Origin, Wanted] = {}
        self._awaited: CommitNumber | None = None
        """The commit with the last rows of the last session. The next session waits for it, or it would bring them
        again."""
        self._again_s = float("inf")
        self._sessions = 0
        self._audited: set[NodeId] = set()
        """Peers that have told all late stamps since an audit was last called for."""
        self._resume = self._stored_resume()
        self.peer_heads: dict[NodeId, dict[Origin, int]] = {}
        """What each peer holds durably, as far as it has told."""
        self.last_sync_ms: dict[NodeId, int] = {}
        self._read_in: dict[NodeId, int] = {}
        """The run of each peer in which all that it had was last fetched."""

    @property
    def deadline_s(self) -> float:
        due_s = self._again_s
        if self._pulling is not None:
            due_s = min(due_s, self._pulling.progress_s + self._config.sync_idle_s)
        if self._wanted:
            due_s = min(due_s, min(it.since_s for it in self._wanted.values()) + self._config.catch_up_s)
        return due_s

    def messages(self) -> Mapping[type[Payload], Hear]:
        return {
            Pull: lambda turn, link, _, pull: self.on_vector(turn, link.id, pull.vector),
            Chunk: by_link(self.on_chunk),
            Holding: lambda turn, link, _, holding: self.announced(turn, link.id, holding.heads),
        }

    def link_up(self, turn: Turn, link: PeerLink) -> None:
        """Pull from a new peer."""
        self._links[link.id], self._runs[link.id] = link.peer, link.established.run
        self._enqueue(turn, Ask(link.id, link.known_run))
        if self._above and link.peer not in self._audited:
            self._enqueue(turn, Ask(link.id, audits=True))

    def audit(self, turn: Turn) -> None:
        """Ask all peers for what is covered here and may be missing all the same, if there is anything like that.

        Entries were declared void, and what these had superseded is gone here. Or numbers were used twice.
        """
        self._audited.clear()
        for link in self._links if self._above else ():
            self._enqueue(turn, Ask(link, audits=True))

    def compare(self, turn: Turn, link: LinkId) -> None:
        """A peer has the same heads as this node, and other entries: ask it for those that differ."""
        self._enqueue(turn, Ask(link, compares=True))

    def link_down(self, turn: Turn, link: PeerLink) -> None:
        self._links.pop(link.id, None)
        self._runs.pop(link.id, None)
        self._queue = deque(ask for ask in self._queue if ask.link != link.id)
        if self._pulling is not None and self._pulling.link == link.id:
            self._pulling = None
        self._start_next(turn)

    def beat(self, turn: Turn, link: PeerLink, beat: Heartbeat) -> None:
        self.announced(turn, link.id, beat.heads)

    def tick(self, turn: Turn) -> None:
        """Pull heads that were announced and did not come. Give up a session that has stalled."""
        now_s = turn.now.mono_s
        pulling = self._pulling
        if pulling is not None and now_s >= pulling.progress_s + self._config.sync_idle_s:
            turn.log("sync.gave_up", peer=node_text(pulling.node)[:8], rows=str(pulling.rows))
            self._pulling = None
            audits = pulling.above > 0 and not pulling.compares
            self._enqueue(turn, Ask(pulling.link, audits=audits, compares=pulling.compares))
        for origin, wanted in list(self._wanted.items()):
            if self._replica.vector.get(origin, 0) >= wanted.head:
                del self._wanted[origin]
            elif now_s >= wanted.since_s + self._config.catch_up_s:
                self._pull(turn, origin, wanted)
        if self._replica.release(turn.now) or now_s >= self._again_s:
            self._again_s = float("inf")
            self._wanted.clear()  # all of it is asked for now
            for link in self._links:
                self._enqueue(turn, Ask(link))
            if self._above:
                self.audit(turn)
        self._start_next(turn)

    def stored(self, turn: Turn, number: CommitNumber) -> None:
        """The next chunk may come, or the next session begin."""
        if self._pulling is not None and self._pulling.staged is not None and self._pulling.staged <= number:
            self._pulling.staged = None
        if self._awaited is not None and self._awaited <= number:
            self._awaited = None
            self._start_next(turn)

    def failed(self, turn: Turn, refusal: Refused) -> None:
        """What was staged is lost, and with it the session. Later everything is asked for again."""
        self._resume = self._stored_resume()
        if self._pulling is not None or self._awaited is not None:
            self._again_s = turn.now.mono_s + self._config.sync_idle_s
        self._pulling = self._awaited = None
        self._read_in.clear()

    def on_vector(self, turn: Turn, link: LinkId, heads: list[Head]) -> None:
        """A peer tells everything that it holds. That may be less than before, if its folder was set back."""
        if link in self._links:
            self.peer_heads[self._links[link]] = {}
        self.announced(turn, link, heads)

    def announced(self, turn: Turn, link: LinkId, heads: list[Head]) -> None:
        """A peer tells heads that it holds. Raises RemoteFault QUOTA."""
        node = self._links.get(link)
        if node is None:
            return
        known = self.peer_heads.setdefault(node, {})
        for author, lineage, head in heads:
            origin = (NodeId(author), lineage)
            if origin == self._replica.origin and head > self._replica.own_head:
                self._settling.contradicted(turn, node)
            if origin not in known and len(known) >= ORIGINS_MAX:
                raise RemoteFault(Fault.QUOTA, f"it holds more than {ORIGINS_MAX} origins")
            known[origin] = max(head, known.get(origin, 0))
            is_lacking = head > self._replica.vector.get(origin, 0) and origin not in self._replica.held_back
            if is_lacking and len(self._wanted) < ORIGINS_MAX:
                wanted = self._wanted.get(origin, Wanted(head, turn.now.mono_s))
                self._wanted[origin] = replace(wanted, head=max(head, wanted.head))

    def forget(self, node: NodeId) -> None:
        """Forget a node that is no member any more."""
        self.peer_heads.pop(node, None)
        self.last_sync_ms.pop(node, None)
        self._read_in.pop(node, None)
        self._audited.discard(node)

    @property
    def is_catching_up(self) -> bool:
        """Whether a linked peer is still to be asked for what it has, or has not sent all of it."""
        return self._pulling is not None or self._awaited is not None or bool(self._queue)

    def has_rest_of(self, node: NodeId, run: int) -> bool:
        """Whether this run of a peer is over, and all that it has left was fetched. It may still be staged here."""
        return self._read_in.get(node, 0) > run

    @property
    def peers(self) -> int:
        """How many peers are linked."""
        return len(self._links)

    def holders(self, origin: Origin, head: int) -> int:
        """How many peers hold everything of this origin up to `head`, as far as they have told."""
        return sum(1 for heads in self.peer_heads.values() if heads.get(origin, 0) >= head)

    def lacking(self, origin: Origin, head: int) -> list[LinkId]:
        """The links to peers that do not hold everything of this origin up to `head`, as far as they have told."""
        return [link for link in self._links if self._head_at(link, origin) < head]

    def lag(self, node: NodeId) -> Lag:
        """How far apart this node and a peer are."""
        mine, theirs = self._replica.vector, self.peer_heads.get(node, {})
        behind = sum(max(0, head - mine.get(origin, 0)) for origin, head in theirs.items())
        ahead = sum(max(0, head - theirs.get(origin, 0)) for origin, head in mine.items())
        pulling = self._pulling
        percent = pulling.percent if pulling is not None and pulling.node == node else None
        return Lag(min(behind, COUNTER_MAX), min(ahead, COUNTER_MAX), self.last_sync_ms.get(node), percent)

    def on_chunk(self, turn: Turn, link: LinkId, chunk: Chunk) -> None:
        """Raises RemoteFault MALFORMED for a chunk out of order."""
        pulling = self._pulling
        if pulling is None or (pulling.link, pulling.session) != (link, chunk.session):
            return  # a session that we gave up
        if chunk.index != pulling.index or (chunk.cut is None) != (chunk.index > 0):
            raise RemoteFault(
                Fault.MALFORMED, f"chunk {chunk.index} of a sync session, expected {pulling.index}"
            )
        if pulling.staged is not None:
            raise RemoteFault(Fault.MALFORMED, f"chunk {chunk.index} of a sync session was not asked for yet")
        if chunk.cut is not None:
            pulling.cut = as_vector(chunk.cut)
            if self._resume is None or self._resume.lineage != chunk.lineage:
                pulling.floor = {}  # another store than the one that the floor was for
        pulling.progress_s = turn.now.mono_s
        pulling.index += 1
        for origin, entries in chunk.entries():
            if pulling.compares and self._settling.reissuing.is_proved_by(origin, entries):
                self._settling.contradicted(turn, pulling.node)
            pulling.rows += self._replica.merge(turn, origin, entries, covered_too=pulling.above > 0)
            pulling.held_back = pulling.held_back or origin in self._replica.held_back
        if chunk.last:
            self._complete(turn, pulling)
        else:
            self._remember(turn, pulling, chunk)
            pulling.staged = turn.number if turn.rows else None
            turn.say_after_commit((link,), More(chunk.session, pulling.index))
            self._tell_progress(turn, pulling)

    def _complete(self, turn: Turn, pulling: Pulling) -> None:
        if not pulling.above:
            self._cover(turn, pulling)
        elif not pulling.held_back:
            self._audited.add(pulling.node)
            self._settling.reissuing.write_again(turn)
        turn.do_after_commit(Synced(pulling.node, pulling.rows))
        self._pulling = None
        self._awaited = turn.number if turn.rows else None
        self._start_next(turn)

    def _cover(self, turn: Turn, pulling: Pulling) -> None:
        self.announced(turn, pulling.link, as_heads(pulling.cut))
        if pulling.held_back:
            turn.log("sync.held_back", peer=node_text(pulling.node)[:8])
            again_s = turn.now.mono_s + self._config.sync_held_s
            for origin, wanted in self._wanted.items():
                self._wanted[origin] = replace(wanted, since_s=again_s)
        else:
            for origin, head in pulling.cut.items():
                self._replica.advance(turn, origin, head)
            self._read_in[pulling.node] = self._runs[pulling.link]
        if self._resume is not None:
            self._resume = None
            turn.stage(MarkRow(RESUME_MARK, b""))
        self.last_sync_ms[pulling.node] = turn.now.wall_ms
        self._first.complete(turn)

    def _remember(self, turn: Turn, pulling: Pulling, chunk: Chunk) -> None:
        """Store how far this session has come, together with its rows.

        It stops at the first entry that was held back.
        """
        if chunk.position is None or pulling.above or pulling.held_back:
            return
        node, lineage, seq = chunk.position
        position = (NodeId(node), lineage)
        for origin, head in pulling.cut.items():
            if origin < position:
                pulling.floor[origin] = head
            elif origin == position:
                pulling.floor[origin] = min(seq, head)
        self._resume = Resume(pulling.node, chunk.lineage, as_heads(pulling.floor))
        turn.stage(MarkRow(RESUME_MARK, msgspec.msgpack.encode(self._resume)))

    def _tell_progress(self, turn: Turn, pulling: Pulling) -> None:
        if turn.now.mono_s >= pulling.told_s + self._config.sync_progress_s:
            pulling.told_s = turn.now.mono_s
            percent, rows = str(pulling.percent), str(pulling.rows)
            turn.log("sync.progress", peer=node_text(pulling.node)[:8], percent=percent, rows=rows)

    @property
    def _above(self) -> int:
        """The earliest stamp above which an audit is needed; 0: none is."""
        return min(filter(None, (self._replica.voids.above, self._settling.reissuing.above)), default=0)

    def _stored_resume(self) -> Resume | None:
        stored = self._store.mark(RESUME_MARK)
        return msgspec.msgpack.decode(stored, type=Resume) if stored else None

    def _head_at(self, link: LinkId, origin: Origin) -> int:
        """How far the peer of a link has an origin, as far as it has told."""
        return self.peer_heads.get(self._links[link], {}).get(origin, 0)

    def _pull(self, turn: Turn, origin: Origin, wanted: Wanted) -> None:
        """Pull a head from the peer that has most of this origin.

        If several have as much, not from the one asked before.
        """
        heads = [(self._head_at(link, origin), link != wanted.asked, link) for link in self._links]
        head, _, link = max(heads, default=(0, False, None))
        if link is None or head <= self._replica.vector.get(origin, 0):
            del self._wanted[origin]
            return
        self._wanted[origin] = Wanted(head, turn.now.mono_s + self._config.sync_idle_s, link)
        if self._replica.reached_head(origin) < head:
            self._enqueue(turn, Ask(link))

    def _enqueue(self, turn: Turn, ask: Ask) -> None:
        waiting = {(other.link, other.audits, other.compares) for other in self._queue}
        if ask.link in self._links and (ask.link, ask.audits, ask.compares) not in waiting:
            self._queue.append(ask)
        self._start_next(turn)

    def _start_next(self, turn: Turn) -> None:
        if self._pulling is not None or self._awaited is not None or not self._queue:
            return
        ask = self._queue.popleft()
        node, now_s = self._links[ask.link], turn.now.mono_s
        self._sessions += 1
        above = self._above if ask.audits else EVERYTHING if ask.compares else 0
        pulling = self._pulling = Pulling(ask.link, node, self._sessions, now_s, now_s, above)
        pulling.started_at, pulling.compares = dict(self._replica.vector), ask.compares
        floor = None
        if self._resume is not None and self._resume.node == node and not above:
            pulling.floor = as_vector(self._resume.heads)
            floor = Floor(self._resume.lineage, self._resume.heads)
        vector, known = as_heads(self._replica.vector), self._replica.tops_of(node)
        pull = Pull(self._sessions, vector, ask.known_run, known, floor, above)
        if ask.compares:  # they include what is on its way to the disk
            hashes = self._replica.tally.census.hashes()
            turn.say_after_commit((ask.link,), replace(pull, hashes=hashes))
        else:
            turn.say((ask.link,), pull)
