"""The methods `kv.history`, `kv.erase` and `kv.retain`."""

from collections.abc import Iterator
from typing import Annotated, TypedDict

import msgspec

from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.conditions.candidates import is_upgraded
from peernode.protocol.inputs import Barrier
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.keyspaces.retention import rule_key
from peernode.protocol.kv.history.inputs import Erased, EraseHistory, SetRetention
from peernode.protocol.kv.history.records import (
    KeyRange,
    KeyRecords,
    Record,
    end_of,
    position_of,
    scan_records,
)
from peernode.protocol.limits import (
    KEY_BYTES_MAX,
    RETENTION_MS_MAX,
    RETENTION_RULES_MAX,
    SCAN_BYTES_MAX,
    SCAN_ITEMS_MAX,
    SCAN_ROWS_MAX,
)
from peernode.protocol.replica.store import CorruptRow

from ...api.api import Api
from ...api.display_names import name_of
from ...api.rpc_types import Params, Responder
from ...responses import HistoryRecord, RetentionRule

ON_A_LEAF = RequestError("invalid", "a leaf keeps no history of keys", "ask a member of the cluster")
DAMAGED = RequestError(
    "internal",
    "a record of the history is damaged on this node's disk",
    "ask another member, or remove the records with: peernode kv erase",
)


class KeyRangeParams(Params, frozen=True):
    """The parameters that select one `key`, or the keys with a `prefix`. `after` is the `next` of the last page."""

    key: bytes | None = None
    prefix: bytes | None = None
    keyspace: str = DEFAULT_KEYSPACE
    after: bytes | None = None
    after_token: str | None = None

    def __post_init__(self) -> None:
        if self.key is not None and self.prefix is not None:
            raise ValueError("pass either `key` or `prefix`")


class KvHistory(KeyRangeParams, frozen=True):
    """Parameters of `kv.history`. With neither `key` nor `prefix`, it lists the whole keyspace."""

    since_ms: int = 0
    limit: Annotated[int, msgspec.Meta(ge=1)] = SCAN_ITEMS_MAX


class KvRetain(Params, frozen=True):
    """Parameters of `kv.retain`. With a `prefix`, it sets that rule, or removes it if there is no `keep_ms`."""

    prefix: bytes | None = None
    keep_ms: Annotated[int, msgspec.Meta(ge=0, le=RETENTION_MS_MAX)] | None = None
    keyspace: str = DEFAULT_KEYSPACE
    after: str | None = None


class HistoryPage(TypedDict):
    items: list[HistoryRecord]
    next: bytes | None


class EraseResponse(TypedDict):
    """`unreachable` names the members that may still hold the values, or records that they have not sent."""

    erased: int
    unreachable: list[str]
    next: bytes | None


class RetainResponse(TypedDict):
    rules: list[RetentionRule]


def history(api: Api, params: KvHistory, respond: Responder[HistoryPage]) -> None:
    """List a page of the replaced and deleted values, by key, and for each key oldest first."""

    def read(keys: KeyRange) -> HistoryPage:
        items: list[HistoryRecord] = []
        size = row_count = 0
        for stem, records, count in records_in(api, keys, params.after):
            for record, row in records:
                if record.at_ms >= params.since_ms and not record.is_unchanged:
                    items.append(record_view(api, record, row))
                    size += len(row.value or b"")
                if len(items) >= min(params.limit, SCAN_ITEMS_MAX) or size >= SCAN_BYTES_MAX // 2:
                    return {"items": items, "next": position_of(record, row)}
            if (row_count := row_count + count) >= SCAN_ROWS_MAX:
                return {"items": items, "next": end_of(stem)}
        return {"items": items, "next": None}

    def read_intact() -> HistoryPage | RequestError:
        try:
            return keys if isinstance(keys := key_range(api, params), RequestError) else read(keys)
        except CorruptRow:
            return DAMAGED

    api.when_durable(lambda: respond(read_intact))


def erase(api: Api, params: KeyRangeParams, respond: Responder[EraseResponse]) -> None:
    """Delete a page of the records of a key or prefix, and its values in the conflict log. The keys stay."""

    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, Erased):
            candidates, now_s = api.node.conditions.candidates, api.now().mono_s
            absent = (
                node
                for node in candidates.expected_data_members()
                if not candidates.is_reachable(node, now_s)
                or not ((record := candidates.record_of(node)) and is_upgraded(record))
            )
            names = sorted(name_of(api, node) for node in absent)
            respond({"erased": outcome.count, "unreachable": names, "next": outcome.next})
        else:
            respond(outcome)

    if params.key is None and params.prefix is None:
        respond(RequestError("invalid", "pass the `key` or the `prefix` whose history is to be erased"))
    elif isinstance(keys := key_range(api, params), RequestError):
        respond(keys)
    else:  # the records of the client's last writes may not be stored yet
        api.dispatch(Barrier(lambda _: api.dispatch(EraseHistory(on_outcome, keys, params.after))))


def retain(api: Api, params: KvRetain, respond: Responder[RetainResponse]) -> None:
    """Set or remove the rule of a prefix, and list the rules of the keyspace."""
    name, prefix = api.node.canonical_keyspace_name(params.keyspace), params.prefix
    all_rules = api.node.retention_rules

    def list_rules(outcome: object = None) -> None:
        rules = sorted(all_rules.get(name, {}).items())
        views: list[RetentionRule] = [{"prefix": prefix, "keep_ms": keep_ms} for prefix, keep_ms in rules]
        respond(outcome if isinstance(outcome, RequestError) else {"rules": views})

    is_new = params.keep_ms is not None and prefix not in all_rules.get(name, {})
    if isinstance(keys := key_range(api, KeyRangeParams(keyspace=name)), RequestError):
        respond(keys)
    elif prefix is None:
        list_rules()
    elif len(rule_key(name, prefix)) > KEY_BYTES_MAX:
        respond(RequestError("too_large", "the prefix is too long for a rule", "use a shorter prefix"))
    elif is_new and sum(map(len, all_rules.values())) >= RETENTION_RULES_MAX:
        text = f"the cluster has {RETENTION_RULES_MAX} rules, which is the limit"
        respond(RequestError("too_large", text, "remove one with: peernode kv retain PREFIX --remove"))
    else:
        api.dispatch(SetRetention(list_rules, name, prefix, params.keep_ms))


def key_range(api: Api, params: KeyRangeParams) -> KeyRange | RequestError:
    """Return the keys that a request selects, or why this node cannot know their history."""
    if api.node.config.is_leaf:
        return ON_A_LEAF
    keyspace = api.node.shards.find(params.keyspace) or api.store.queries.resolve(params.keyspace)
    if isinstance(keyspace, RequestError):
        return keyspace
    if keyspace.placement is not None or not (keyspace.voters or keyspace.policy == "lww"):
        kind = "sharded" if keyspace.placement is not None else keyspace.policy
        return RequestError(
            "invalid", f"the keyspace {keyspace.name!r} is {kind}, so it has no history of keys"
        )
    return api.store.queries.filling_error or KeyRange(
        keyspace.id, (params.prefix or b"") if params.key is None else params.key, params.key is None
    )


def records_in(api: Api, keys: KeyRange, after: bytes | None) -> Iterator[KeyRecords]:
    return scan_records(api.store.reader, keys, after, api.node.time_ms(api.now()))


def record_view(api: Api, record: Record, row: Entry) -> HistoryRecord:
    time_ms = api.node.time_ms(api.now())
    return {
        "key": record.key,
        "value": record.value,
        "size": record.size,
        "version": record.version,
        "since_ms": record.since_ms,
        "at_ms": record.at_ms,
        "change": "deleted" if record.successor is None else "replaced",
        "user": record.user,
        "node": name_of(api, row.node),
        "expires_in_ms": row.expires_ms - time_ms,
        "ttl_ms": record.expires_ms - time_ms if record.expires_ms else None,
    }
