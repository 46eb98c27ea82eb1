"""The payloads of a leaf link. A leaf sends requests, and a member sends only `Update`."""

from enum import IntEnum
from typing import Annotated

import msgspec

from ...access.rights import Level
from ...core.rows import Entry
from ...limits import KEY_BYTES_MAX, MEMBER_ROW_BYTES_MAX, ORIGINS_MAX
from ...replica.entry import ROW_OVERHEAD_BYTES
from ...replica.messages import ManifestPart
from ...replica.write_provenance import SOURCE_BYTES_MAX
from ...types import FullKey, NodeId
from ...wire.fields import Counter, Head, Id32, KeyBytes, Timestamp

PUSH_ROWS = 256
"""The row count at which a leaf stops adding to a batch of uploads. A member stores each batch in one commit."""
KEY_ROWS_MAX = 2048
"""The most rows of one key that are sent together, such as those of a counter that many leaves increment."""
BATCH_BYTES = 128 * 1024
"""The size at which a batch of uploaded or downloaded rows is full. A slow link transfers it in a few seconds."""
LINEAGES_KEPT = 16
"""The most writer ids (one for each start of a leaf) that the record of a leaf's upload progress keeps.

Only a restored or cloned leaf needs any but the latest id.
"""

Position = tuple[KeyBytes, Counter, KeyBytes]
"""The position of a row in the order in which leaves and members compare rows.

It is (user key, 0, b"") for a key's own entry, and (user key, keyspace, key) for one of its internal rows.
"""
START: Position = (b"", 0, b"")

Progress = dict[int, tuple[int, int]]
"""How far the members have received a leaf's writes, by the leaf's writer id (lineage), which is new at each start.

Each value is a pair of sequence numbers: that of the last write received, and that of the last write after which the
leaf had nothing left to upload.
"""

HeldOrigins = Annotated[list[tuple[Id32, Counter, Counter, Counter]], msgspec.Meta(max_length=ORIGINS_MAX)]
"""A leaf's version vector, for the members' writes only.

Each item is (node, writer id, sequence number up to which it has all writes, highest sequence number held).
"""


class Message(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Base class of the messages on a leaf link, and of their parts. Unknown trailing fields are ignored."""


class Row(Message, frozen=True, gc=False):
    """A stored entry as it crosses a leaf link, with the user key that it belongs to.

    A `seq` of 0 says that the member has no such entry.

    `continues` marks an upload that changes the TTL of, or increments, a value that the members have had.
    """

    keyspace: Counter
    key: KeyBytes
    seq: Counter = 0
    hlc: Timestamp = 0
    value: Annotated[bytes, msgspec.Meta(max_length=MEMBER_ROW_BYTES_MAX)] | None = None
    node: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    lineage: Counter = 0
    expires_ms: Counter = 0
    refreshes: Timestamp = 0
    hidden_keyspace: Counter = 0
    hidden_key: KeyBytes = b""
    source: Annotated[bytes, msgspec.Meta(max_length=SOURCE_BYTES_MAX)] = b""
    continues: bool = False

    @classmethod
    def of(cls, owner: FullKey, entry: Entry) -> Row:
        (keyspace, key), is_hidden = owner, entry.keyspace != owner[0]
        return cls(
            keyspace,
            key,
            entry.seq,
            entry.hlc,
            entry.value,
            entry.node,
            entry.lineage,
            entry.expires_ms,
            entry.refreshes,
            entry.keyspace if is_hidden else 0,
            entry.key if is_hidden else b"",
            entry.source,
        )

    @classmethod
    def absent(cls, owner: FullKey, full_key: FullKey) -> Row:
        keyspace, key = (0, b"") if full_key == owner else full_key
        return cls(*owner, hidden_keyspace=keyspace, hidden_key=key)

    @property
    def owner(self) -> FullKey:
        return self.keyspace, self.key

    @property
    def full_key(self) -> FullKey:
        """The (keyspace, key) under which the entry is stored. For an internal row, that is not the user's key."""
        return (self.hidden_keyspace, self.hidden_key) if self.hidden_keyspace else self.owner

    @property
    def entry(self) -> Entry:
        (keyspace, key), dot = self.full_key, (NodeId(self.node), self.lineage, self.seq)
        return Entry(keyspace, key, self.hlc, *dot, self.value, self.expires_ms, self.refreshes, self.source)

    @property
    def size(self) -> int:
        return len(self.key) + len(self.hidden_key) + len(self.value or b"") + 2 * ROW_OVERHEAD_BYTES


class Range(Message, frozen=True):
    """One grant on keys that a leaf holds, with the id and the policy that its keyspace has on the member."""

    name: str
    keyspace: int
    policy: str
    prefix: Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES_MAX)]
    level: Level
    is_created: bool = False  # an `lww` keyspace can also be used without that


class Open(Message, frozen=True, tag=1):
    """The first request on a leaf link. `run` differs for each start of the leaf.

    `reached` is the (writer id, sequence number) of the leaf's last write that a member has confirmed. A member
    refuses a leaf that omits it, because that leaf would ignore the fields of `Page` that describe damage.
    """

    run: Counter
    origins: HeldOrigins
    reached: tuple[Counter, Counter] | None = None


class Pull(Message, frozen=True, tag=2):
    """A leaf's request for the next page of the rows under `prefix`, which starts after the position `after`.

    The page has only the rows that are newer than the leaf's version vector, or all rows if `is_whole`. With
    `may_be_sparse`, the member may skip the tombstones that this vector covers.
    """

    keyspace: Counter
    prefix: KeyBytes
    after: Position
    is_whole: bool
    origins: HeldOrigins | None = None
    may_be_sparse: bool = False


class Upload(Message, frozen=True):
    """One write that a leaf uploads, numbered (`lineage`, `seq`), with the related unsent rows of its key.

    `is_joined` means that it belongs to the same commit as the upload before it. If the member postpones one upload
    of a commit, it postpones all.
    """

    lineage: Counter
    seq: Counter
    rows: Annotated[list[Row], msgspec.Meta(min_length=1, max_length=KEY_ROWS_MAX)]
    is_joined: bool = False


class Push(Message, frozen=True, tag=3):
    """A batch of a leaf's unsent writes, up to the one numbered (`lineage`, `seq`).

    `is_last` means that no further row is waiting. `passed` has the last write of each earlier writer id that the
    batch goes past. No upload names an id whose rows have all been replaced, but an older copy of the leaf's disk
    still has those rows, and must learn that they are no longer unsent.
    """

    uploads: Annotated[list[Upload], msgspec.Meta(max_length=PUSH_ROWS)]
    lineage: Counter
    seq: Counter
    is_last: bool
    passed: Annotated[list[tuple[Counter, Counter]], msgspec.Meta(max_length=LINEAGES_KEPT)] = []


class Compared(Message, frozen=True, tag=4):
    """Tells the member that the leaf has compared all its granted keys with the member's, and is up to date.

    `missed` is the number of updates with `has_missed` that the leaf has received on this link. `has_waiting_keys`
    says that the member has postponed some of the leaf's uploads. The leaf sends the message again when that changes.
    """

    missed: Counter
    has_waiting_keys: bool = False


class Ask(Message, frozen=True, tag=5):
    """Asks a member whether it is up to date. The member's earlier changes arrive with the answer or before it."""


class Standing(Message, frozen=True):
    """A member's answer to `Ask`: whether it is up to date, as found by querying the other members.

    `problem` says why it may lack another member's writes, and `unreachable` names those that did not answer.
    """

    problem: str
    is_behind: bool
    unreachable: list[str]


class Opened(Message, frozen=True):
    """A member's response to `Open`: the leaf's grants, and how far the members have received its writes.

    `horizons` has the timestamp of the newest purged delete, by keyspace. A leaf refuses a member that omits it.
    """

    user: str
    ranges: list[Range]
    unreplicated: list[str]
    progress: Progress
    horizons: dict[int, int] | None = None


class DamagedRow(Message, frozen=True):
    """A row that is corrupt on a member, with the writer and sequence number of its write if those are known."""

    position: Position
    dot: Head | None = None


class Page(Message, frozen=True):
    """The response to `Pull`: one page of a member's rows. It ends at `until`, which is None in a prefix's last page.

    `digest` covers all rows of the page that are live at `Update.time_ms`, including those that `rows` omits. If the
    page `is_sparse`, it covers no internal rows of deleted keys, and `rows` may omit tombstones.

    `damaged` lists the rows that are corrupt or lost on the member. The page says nothing of their content, nor of
    the internal rows of a user key whose own entry is corrupt. `wants_damaged` asks the leaf to upload its copies of
    them.

    `is_doubtful` means that the member may have lost rows without knowing which, so any row may be missing from the
    page. Otherwise only the rows that were written up to `lost_ms`, when the member last found damage, may be missing
    or replaced by earlier writes. If `is_doubtful` or `lost_ms` is set, no row that was written after `purged_ms` is
    missing because of a purge.
    """

    until: Position | None
    digest: bytes
    rows: list[Row]
    is_sparse: bool = False
    damaged: list[DamagedRow] = []
    wants_damaged: bool = False
    is_doubtful: bool = False
    purged_ms: int = 0
    lost_ms: int = 0


class Verdict(IntEnum):
    """A member's decision on one write that a leaf has uploaded."""

    TAKEN = 0
    EARLY = 1  # it may be taken later
    REFUSED = 2  # it will never be taken
    WAITS = 3  # it may be taken later, and other keys may pass it; the leaf is told `EARLY`


class Pushed(Message, frozen=True):
    """A member's response to a batch of uploads, of which it has handled the first `count`.

    Those uploads are durable, or have lost against later writes. If `count` is 0, `verdict` and `problem` say why. An
    update with a refusal also has the member's rows of the refused key, unless it sets `has_missed`. `waiting` has
    the indexes of the postponed uploads, which later uploads may overtake.
    """

    progress: Progress
    count: int
    verdict: Verdict = Verdict.TAKEN
    problem: str = ""
    waiting: list[int] = []


class ClockState(Message, frozen=True):
    """The state of a member's clock, from which a leaf judges how far to trust the member's time.

    `last_ms` is the time of the member's highest timestamp if that is in the future, and otherwise 0. `is_confirmed`
    means that the member trusts its time enough to purge expired values.
    """

    last_ms: Counter
    is_synchronized: bool
    is_confirmed: bool


class Update(Message, frozen=True):
    """A member's message to a leaf: the changed rows and version vector items, and any responses that are due.

    `has_missed` means that changed rows were left out, so that the leaf must compare all its keys again. `ended`
    lists the writers whose last writes the members have lost for good, each with the highest sequence number that the
    leaf holds. `time_ms` is the member's cluster time, or 0 if the update has no response. `is_time_stale` means that
    this time is behind the member's own timestamps. `clock` accompanies the time.

    `stranded` accompanies `ended`. It lists the writes of those writers that the member has had although they lie
    beyond its heads, encoded as in replica/held_seqs.py.
    """

    rows: list[Row]
    heads: list[Head]
    half_synced: list[int] = []
    has_missed: bool = False
    time_ms: int = 0
    pushed: Pushed | None = None
    page: Page | None = None
    opened: Opened | None = None
    ended: list[Head] = []
    is_time_stale: bool = False
    standing: Standing | None = None
    clock: ClockState | None = None
    stranded: tuple[ManifestPart, ...] = ()


Request = Open | Pull | Push | Compared | Ask

encode = msgspec.msgpack.Encoder().encode
decode_request = msgspec.msgpack.Decoder(Request).decode
decode_update = msgspec.msgpack.Decoder(Update).decode
