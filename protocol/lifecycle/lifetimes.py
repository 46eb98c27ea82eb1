"""Ends tickets and passwords when their lifetime has passed, even if cluster time was set back meanwhile.

A credential expires at a cluster time, so one that was issued under a fast clock would last as much longer. Its
expiry cannot be moved when the clock is corrected: the issuer may be gone, and the new time may be the wrong one.

Each node therefore also counts every credential's lifetime down on its *uptime*, which is the monotonic time summed
over all its runs. The countdown begins when the node first sees the credential, and pauses while the node is stopped.
It may thus end late but never early, whatever any wall clock shows.

A node whose countdown ends clearly before the expiry *shortens* the expiry to match. It then stores the remaining
duration in the system keyspace, and does so again when nothing remains. This informs the members that have seen the
credential later, or were stopped. If one of those has stored its duration first, the node stores its shorter one too.
"""

from collections.abc import Callable
from math import inf
from struct import Struct

from ..antientropy.write_readiness import Readiness
from ..clock import AHEAD_MAX_MS, SUSPECT_MS, ClusterTime
from ..core.component import Component
from ..core.rows import MetaRow, RecordRow
from ..core.turn import Turn
from ..errors import RequestError
from ..keyspaces.definitions import INTERNAL_KEY_PREFIX, SYSTEM_KEYSPACE
from ..limits import TICKET_TTL_MS_MAX
from ..replica.replica import Replica
from ..replica.store import Store
from ..types import Instant, Validity
from .client_tickets import ID_BYTES

KEY_PREFIX = INTERNAL_KEY_PREFIX + b"lifetime"
COUNTDOWN = Struct(">8sQQ")
"""The stored form of a credential's remaining lifetime: its id, its expiry, and a number of milliseconds.

In a replicated row, that is the remaining time. In a local record, it is the uptime at which it ends.
"""
COUNTDOWN_RECORD, UPTIME_META_KEY = "countdown", "uptime"

SCAN_INTERVAL_S = 1.0
"""The least time between two searches for new credentials, because the system keyspace may change all the time."""
SAVE_INTERVAL_S_MIN, SAVE_INTERVAL_S_MAX = 10.0, 3600.0
"""The bounds of the interval at which the uptime is stored. It is a quarter of the shortest remaining lifetime.

A restart loses the uptime since then.
"""


class CredentialLifetimes(Component):
    """Counts down the lifetimes of tickets and passwords, and shortens the expiries that would outlast them.

    `tickets(time_ms)` maps each ticket that belongs to no user to the time of its issue, or to an earlier one.
    """

    def __init__(
        self,
        replica: Replica,
        store: Store,
        time: ClusterTime,
        readiness: Readiness,
        tickets: Callable[[int], dict[Validity, int]],
        now: Instant,
    ) -> None:
        self._replica = replica
        self._store = store
        self._time = time
        self._readiness, self._tickets = readiness, tickets
        self._directory = replica.keyspaces.users
        self._uptime_base_ms = int.from_bytes(store.get_meta(UPTIME_META_KEY) or b"") - int(now.mono_s * 1000)
        self._saved = self._load()
        self._ends = dict(self._saved)
        """For each credential, the uptime at which its lifetime has certainly passed."""
        self._shared: dict[Validity, int] = {}
        """The least remaining duration that any member has stored for a credential."""
        self._overstated: set[Validity] = set()
        """The credentials whose stored duration was clearly longer than this node's, until it stores its own."""
        self._scanned_version, self._scanned_s = -1, -inf
        self._save_at_s = inf
        self._offset_ms = 0
        """Cluster time minus uptime, as of the last call of `_shorten`."""
        self._shorten(now)
        self._schedule_save(now)

    def begin(self, turn: Turn, validity: Validity, ttl_ms: int) -> None:
        """Start counting down the lifetime of a ticket that is being created."""
        self._ends[validity] = self._uptime_ms(turn.now) + ttl_ms
        self._shorten(turn.now)
        self._save(turn)

    def expiry_ms(self, validity: Validity) -> int:
        """Return the cluster time at which a credential expires, corrected if a fast clock has issued it."""
        return self._directory.shortened.get(validity, validity.expires_ms)

    @property
    def deadline_s(self) -> float:
        return self._save_at_s

    def tick(self, turn: Turn) -> None:
        now = turn.now
        is_due = now.mono_s >= self._save_at_s
        has_news = self._scanned_version != self._replica.keyspaces.version
        if is_due or (has_news and now.mono_s >= self._scanned_s + SCAN_INTERVAL_S):
            self._scan(turn)
            self._shorten(now)
            self._share(turn)
            if is_due or self._ends != self._saved:
                self._save(turn)

    def end_turn(self, turn: Turn) -> None:
        """Recompute the corrected expiry times at once if cluster time has jumped, because they depend on it."""
        now = turn.now
        if self._ends and abs(self._time.time_ms(now) - self._uptime_ms(now) - self._offset_ms) > SUSPECT_MS:
            self._shorten(now)
            self._scanned_version = -1

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        if self._ends:
            self._saved = self._load()
            self._save_at_s = min(self._save_at_s, turn.now.mono_s + SAVE_INTERVAL_S_MAX)

    def _scan(self, turn: Turn) -> None:
        """Start the lifetime countdowns of new credentials, and drop those of removed credentials.

        A countdown is shortened if another member has stored a shorter remaining lifetime.
        """
        self._scanned_version, self._scanned_s = self._replica.keyspaces.version, turn.now.mono_s
        time_ms, uptime_ms = self._time.time_ms(turn.now), self._uptime_ms(turn.now)
        self._ends = {
            validity: self._ends.get(validity, uptime_ms + max(0, validity.expires_ms - issued_ms))
            for validity, issued_ms in (self._directory.issue_times() | self._tickets(time_ms)).items()
            if len(validity.id) == ID_BYTES and 0 < validity.expires_ms < 2**62 and issued_ms >= 0
        }
        known, self._shared = self._shared, {}
        for row in list(self._store.scan(SYSTEM_KEYSPACE, KEY_PREFIX, None, corrupt=[])):
            if row.value is None or len(row.key) != len(KEY_PREFIX) + COUNTDOWN.size:
                continue
            validity, left_ms = _unpack(row.key.removeprefix(KEY_PREFIX))
            if validity in self._ends:
                self._ends[validity] = min(self._ends[validity], uptime_ms + left_ms)
                self._shared[validity] = min(left_ms, self._shared.get(validity, left_ms))
            elif validity.expires_ms + TICKET_TTL_MS_MAX < time_ms:
                self._put(turn, row.key, None)
        self._overstated &= self._shared.keys()
        for validity in self._shared.keys() - known.keys():
            if self._ends[validity] < uptime_ms + self._shared[validity] - SUSPECT_MS:
                self._overstated.add(validity)

    def _shorten(self, now: Instant) -> None:
        self._offset_ms = offset_ms = self._time.time_ms(now) - self._uptime_ms(now)
        expiries = {validity: max(1, end_ms + offset_ms) for validity, end_ms in self._ends.items()}
        self._directory.shorten(
            {validity: ms for validity, ms in expiries.items() if ms < validity.expires_ms - AHEAD_MAX_MS}
        )

    def _share(self, turn: Turn) -> None:
        for validity in self._directory.shortened:
            left_ms = max(0, self._ends[validity] - self._uptime_ms(turn.now))
            is_new = validity not in self._shared or validity in self._overstated
            is_due = is_new or (self._shared[validity] and not left_ms)
            if is_due and self._put(turn, KEY_PREFIX + COUNTDOWN.pack(*validity, left_ms), b""):
                self._overstated.discard(validity)

    def _put(self, turn: Turn, key: bytes, value: bytes | None) -> bool:
        """Write a row of the system keyspace. If this node may not write yet, arrange a scan and return False."""
        if not self._readiness.is_caught_up(turn):
            self._scanned_version = -1
            return False
        if not self._replica.is_staged((SYSTEM_KEYSPACE, key)):
            self._replica.put(turn, (SYSTEM_KEYSPACE, key), value, 0)
        return True

    def _save(self, turn: Turn) -> None:
        for validity, end_ms in sorted(self._saved.items() ^ self._ends.items()):
            value = b"" if self._ends.get(validity) == end_ms else None
            turn.stage_bookkeeping(RecordRow(COUNTDOWN_RECORD, COUNTDOWN.pack(*validity, end_ms), value))
        self._saved, uptime_ms = dict(self._ends), self._uptime_ms(turn.now)
        turn.stage_bookkeeping(MetaRow(UPTIME_META_KEY, uptime_ms.to_bytes(8)))
        self._schedule_save(turn.now)

    def _schedule_save(self, now: Instant) -> None:
        uptime_ms = self._uptime_ms(now)
        left_s = min((end - uptime_ms for end in self._ends.values() if end > uptime_ms), default=inf) / 1000
        interval_s = min(max(left_s / 4, SAVE_INTERVAL_S_MIN), SAVE_INTERVAL_S_MAX, left_s)
        self._save_at_s = now.mono_s + interval_s if left_s < inf else inf

    def _load(self) -> dict[Validity, int]:
        return dict(map(_unpack, self._store.records(COUNTDOWN_RECORD)))

    def _uptime_ms(self, now: Instant) -> int:
        return self._uptime_base_ms + int(now.mono_s * 1000)


def _unpack(packed: bytes) -> tuple[Validity, int]:
    credential_id, expires_ms, duration_ms = COUNTDOWN.unpack(packed)
    return Validity(credential_id, expires_ms), duration_ms
