"""The method `kv.recover`, which writes earlier values back. It never destroys a change that was not shown.

- A key whose current version no record accounts for has been changed by a write without history. It is left alone.
- So is a key whose current value the history cannot keep.
- With `until_ms`, so is a key that has changed after a dry run at that time.
- Each write is conditional on the version that was judged, and keeps the value that it replaces.
"""

from functools import partial
from typing import Literal, NamedTuple

from peernode.protocol.clock import timestamp_ms
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.kv.history.records import KeyRange, Record, end_of, is_keepable
from peernode.protocol.limits import SCAN_BYTES_MAX, SCAN_ROWS_MAX
from peernode.protocol.replica.store import CorruptRow

from ...api.api import Api
from ...api.data import kv
from ...api.display_names import version_of
from ...api.rpc_types import Responder
from ...api.subscriptions import NotificationSink
from ...responses import KeptBack, Recovery
from ..conditions.methods import with_decider
from ..sharding.routing import ROUTER
from .methods import DAMAGED, KeyRangeParams, key_range, record_view, records_in
from .writes import with_history

PAGE_KEYS = 200
"""The keys that one call judges. It writes them concurrently."""
UNRECORDED = "it has been created, changed or ended since, without a record; to replace that, use --overwrite"
UNKEPT = "the history cannot keep its current value; to lose that, use --overwrite"

put = with_history(with_decider("kv.put", kv.put))


class KvRecover(KeyRangeParams, frozen=True):
    """Parameters of `kv.recover`. A `prefix` needs `before_ms`."""

    before_ms: int | None = None
    until_ms: int | None = None
    overwrite: bool = False
    dry_run: bool = False


class Choice(NamedTuple):
    """A record to write back, its row, and the version that it will replace, or None if the key is absent."""

    record: Record
    row: Entry
    replaced: str | None


def recover(api: Api, params: KvRecover, respond: Responder[Recovery], sink: NotificationSink) -> None:
    """Give a page of keys the value that they had before `before_ms`, or one key its last replaced value."""
    if params.key is None and (params.prefix is None or params.before_ms is None):
        respond(RequestError("invalid", "pass a `key`, or a `prefix` and `before_ms`"))
    elif isinstance(keys := key_range(api, params), RequestError):
        respond(keys)
    else:
        api.when_durable(partial(RecoveryPage(api, params, respond, sink).start, keys))


class RecoveryPage:
    """One call of `kv.recover`."""

    def __init__(
        self, api: Api, params: KvRecover, respond: Responder[Recovery], sink: NotificationSink
    ) -> None:
        self._api, self._params = api, params
        self._respond, self._sink = respond, sink
        self._now_ms = api.node.time_ms(api.now())
        self._result: Recovery = {
            "recovered": [],
            "skipped": [],
            "failed": [],
            "at_ms": self._now_ms,
            "next": None,
        }
        self._unanswered = 0

    def start(self, keys: KeyRange) -> None:
        try:
            choices = self._choose_page(keys)
        except CorruptRow:
            self._respond(DAMAGED)
            return
        self._unanswered = len(choices) + 1
        for choice in choices:
            if self._params.dry_run:
                self._on_written(choice, {})
            else:
                ROUTER.get(self._api).in_batch(partial(self._write, choice))
        self._count_answer()

    def _choose_page(self, keys: KeyRange) -> list[Choice]:
        choices: list[Choice] = []
        size = row_count = key_count = 0
        for stem, records, count in records_in(self._api, keys, self._params.after):
            if records and (choice := self._choose(records)) is not None:
                choices.append(choice)
                size += choice.record.size
            row_count, key_count = row_count + count, key_count + bool(records)
            if key_count >= PAGE_KEYS or row_count >= SCAN_ROWS_MAX or size >= SCAN_BYTES_MAX // 2:
                self._result["next"] = end_of(stem)
                break
        return choices

    def _choose(self, records: list[tuple[Record, Entry]]) -> Choice | None:
        """Return what to write to the key of `records`. If that is nothing for a reason to report, report it."""
        api, params = self._api, self._params
        changes = [
            pair for pair in records if not pair[0].is_unchanged and pair[0].at_ms >= (params.before_ms or 0)
        ]
        if not changes:
            return None
        record, row = changes[-1 if params.before_ms is None else 0]
        current = api.store.queries.get(params.keyspace, record.key, api.now())
        if isinstance(current, RequestError):
            self._leave("failed", record, current.message)
            return None
        if params.before_ms is not None and record.since_ms > params.before_ms:
            self._leave("failed", record, "it did not exist then, or its value of that time was not kept")
            return None
        if record.value is None:
            self._leave("failed", record, "its value was too large to keep")
            return None
        if current is not None and current.value == record.value:
            return None
        version = None if current is None else version_of(api, current)
        made_ms = [made.at_ms for made, _ in records if made.successor == version]
        if not (params.overwrite or (made_ms if current else changes[-1][0].successor is None)):
            self._leave("failed", record, UNRECORDED)
            return None
        if not (params.overwrite or current is None or self._can_keep(current)):
            self._leave("failed", record, UNKEPT)
            return None
        changed_ms = max(made_ms, default=timestamp_ms(current.hlc) if current else 0)
        if params.until_ms is not None and changed_ms > params.until_ms:
            self._leave("skipped", record, "it has changed after --until")
            return None
        return Choice(record, row, version)

    def _can_keep(self, current: Entry) -> bool:
        name = self._api.node.canonical_keyspace_name(self._params.keyspace)
        keep_ms = self._api.node.history.keep_ms(name, current.key, has_asked=True)
        return bool(keep_ms) and is_keepable(current) and not (current.is_ephemeral or current.is_counter)

    def _write(self, choice: Choice) -> None:
        record = choice.record
        params = kv.KvPut(
            record.key,
            record.value or b"",
            self._params.keyspace,
            ttl_ms=max(1, record.expires_ms - self._now_ms) if record.expires_ms else None,
            if_version=choice.replaced,
            if_absent=choice.replaced is None,
            decide="available",
            history=True,
        )
        put(self._api, params, partial(self._on_written, choice), self._sink)

    def _on_written(self, choice: Choice, outcome: object) -> None:
        if not isinstance(outcome, RequestError):
            self._result["recovered"].append(record_view(self._api, choice.record, choice.row))
        elif outcome.code in ("conflict", "exists", "not_found"):
            self._leave("failed", choice.record, "it has just changed again")
        else:
            self._leave("failed", choice.record, outcome.message)
        self._count_answer()

    def _leave(self, kind: Literal["skipped", "failed"], record: Record, why: str) -> None:
        reason: KeptBack = {"key": record.key, "why": why}
        self._result[kind].append(reason)

    def _count_answer(self) -> None:
        self._unanswered -= 1
        if not self._unanswered:
            self._respond(self._result)
