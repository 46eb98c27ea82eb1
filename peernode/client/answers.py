"""The result types of client calls.

Entries and events are named tuples. All other results are dicts, which peernode/responses.py describes; a newer
daemon may send additional fields. Times are in milliseconds. Fields ending in `at_ms` or
`since_ms` are Unix timestamps.
"""

import json
from collections.abc import Callable, Iterable
from typing import Any, Literal, NamedTuple


class Erasure(NamedTuple):
    """How many values `erase` has removed, and the members that may have copies: they are absent, or run 1.0."""

    erased: int
    unreachable: list[str]


class Item(NamedTuple):
    """An existing key with its value and metadata.

    `origin` is the name of the node that wrote the key. `expires_in_ms` is None if the key never expires, and 0 if
    it is ephemeral (lives as long as that node). `scan`, `get_many` and `snapshot` omit `modified_ms` and `origin`.
    In `scan` results, `value` is None for a key with an unresolved conflict in a `manual` keyspace.
    """

    key: bytes
    value: bytes
    version: str
    modified_ms: int | None = None
    origin: str | None = None
    expires_in_ms: int | None = None
    lag_ms: int | None = None
    """The staleness bound in a keyspace with a primary: the result reflects all writes at least this old."""

    @property
    def text(self) -> str:
        """The value as UTF-8 text. Raises `UnicodeDecodeError`."""
        return self.value.decode()

    def json(self) -> Any:
        """Return the value, parsed as JSON. Raises `ValueError`."""
        return json.loads(self.value)


class NearStats(NamedTuple):
    """Statistics of a client's near cache (see `near` of `connect_sync`) in the current process.

    `hits` counts reads served from memory, `misses` reads sent to the daemon, and `old` possibly stale values that
    were returned because the daemon did not respond.
    """

    hits: int = 0
    misses: int = 0
    old: int = 0
    entries: int = 0
    bytes: int = 0
    bytes_max: int = 0


class Cached(NamedTuple):
    """An entry of the daemon's local cache."""

    value: bytes
    expires_in_ms: int


Place = tuple[str, int, int]
"""An event cursor, (origin, run, seq).

It covers the events up to sequence number `seq` that the node `origin` published during `run` (one start of that
node).
"""


class Event(NamedTuple):
    """An event published on the node `origin`. `seq` numbers the events of one `run` (start) of that node.

    `lost` is the number of events missed just before this one, because the subscriber read too slowly or no node
    still had them. It can be a mere possibility: see the subscription's `is_loss_uncertain`.
    """

    topic: str
    data: bytes
    origin: str
    run: int
    seq: int
    lost: int = 0
    request: str | None = None
    """Set when the event is a request that this subscription has to answer: pass the event to `reply`."""


type Decode[Value] = Callable[[bytes], Value]
"""Converts the values of `follow`, as `json.loads` does."""

type OnChange[Value] = Callable[[bytes, Value | None], object]
"""The callback of `follow`. It gets a key and its new value, or None if the key is gone."""


class Change(NamedTuple):
    """A change to a watched key. `value` is set only if `type` is "put".

    The type "resync" means that the change history is no longer available. Discard any state built from the watch;
    all existing entries follow.

    Pass `token` as `resume` to a later watch, on any node, to continue after this change. Some changes may then be
    repeated, because changes stored together share a token.
    """

    type: Literal["put", "delete", "expire", "resync"]
    key: bytes
    value: bytes | None
    version: str | None
    token: str


class Reply(NamedTuple):
    """One reply to a request, from a client of the node `origin`. It has either `data` or an `error`."""

    origin: str
    data: bytes | None = None
    error: str | None = None


class Replies(list[Reply]):
    """The replies to a request. `silent` names the members that have not finished replying, even stopped ones.

    `stderr` has, for each reply, the end of the error output of a failed command, and `stdout` its output.
    """

    def __init__(self, response: dict[str, Any]) -> None:
        super().__init__(Reply(**reply) for reply in response["replies"])
        self.silent: list[str] = response.get("silent", [])
        self.stderr: list[str] = response.get("stderr", [""] * len(self))
        self.stdout: list[bytes] = response.get("stdout", [b""] * len(self))


class MemberResult(NamedTuple):
    """What has become of a request on one selected member.

    `status` is "ok", "failed", "no_responder", "too_old", "not_selected" (it turned out to lack a tag),
    "not_delivered" (it has not run and never will) or "no_answer" (it may still be running). The output is in `data`
    for "ok", and in `stdout` for "failed". It is `truncated` if it exceeds the member's share of the size limit for
    all results. `unchecked` is never set, because every member confirms the tags by which it was selected.
    """

    member: str
    id: str
    status: str
    data: bytes | None = None
    truncated: bool | None = None
    error: str | None = None
    exit_code: int | None = None
    stderr: str | None = None
    stdout: bytes | None = None
    unchecked: bool | None = None


class MemberResults(list[MemberResult]):
    """The results of `request_members`, one for each selected member.

    `unasked` names the absent members that were not selected because their last known tags did not match.
    `ungranted` names the leaves that were not selected because their users may not read the topic.
    """

    def __init__(
        self, results: list[MemberResult], unasked: list[str], ungranted: Iterable[str] = ()
    ) -> None:
        super().__init__(results)
        self.unasked = unasked
        self.ungranted = list(ungranted)


class Notice(NamedTuple):
    """A notification from the daemon, such as a membership change or a cache invalidation."""

    method: str
    params: dict[str, Any]
