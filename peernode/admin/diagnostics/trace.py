"""Builds the recent write history of one key on this node, for `peernode trace`."""

from collections import deque
from collections.abc import Iterable, Iterator

from peernode.protocol.clock import timestamp_ms
from peernode.protocol.collections.layout import PREFIX_BYTES, prefix_of, row_kind
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE
from peernode.protocol.kv.counters.layout import counter_prefix, increment_key

from ...activity_reports import KeyTrace, TraceStep, Write, WriteKind
from ...api.api import Api
from ...api.display_names import name_of, version_of
from ...limits import TRACE_RECORDS_MAX
from ...runtime.write_trace import TraceRecord


def trace_key(api: Api, keyspace: str, key: bytes) -> KeyTrace:
    """Return a key's recent write history, including the internal rows of a counter or collection.

    The history is empty if this node does not know the keyspace.
    """
    resolved = api.store.queries.resolve_locally(keyspace)
    newest = None if isinstance(resolved, RequestError) else api.store.queries.newest(resolved.id, key)
    records = (
        deque[TraceRecord]()
        if isinstance(resolved, RequestError) or not key
        else trace_records(api, resolved.id, key, newest)
    )
    entries = [
        subject
        for record in records
        if record.action != "dropped"
        for subject in (record.entry, record.cause)
    ]
    # Use the earliest record of each version, because its value may have been purged in later ones.
    by_version = {
        version_of(api, entry): entry for entry in reversed([*entries, newest]) if isinstance(entry, Entry)
    }
    return {
        "writes": [write_view(api, entry) for entry in by_version.values()],
        "steps": list(trace_steps(api, records)),
        "holds": None if newest is None else version_of(api, newest),
        "since_ms": records[0].at_ms
        if len(records) == TRACE_RECORDS_MAX
        else api.runtime.write_trace.since_ms,
        "held_back": [],
    }


def trace_records(api: Api, keyspace: int, key: bytes, newest: Entry | None) -> deque[TraceRecord]:
    counter_prefixes = [counter_prefix(newest)] if newest is not None and newest.is_counter else []
    prefix = prefix_of((keyspace, key))

    def belongs_to_key(record: TraceRecord) -> bool:
        entry = record.entry
        if entry.keyspace == MEMBERS_KEYSPACE:  # only what clients wrote, not sweeping or conversion
            is_written = record.action != "dropped" and (not entry.refreshes or entry.is_lifted)
            return is_written and entry.key.startswith(prefix)
        if entry.keyspace != COUNTERS_KEYSPACE:
            return (entry.keyspace, entry.key) == (keyspace, key)
        is_increment = entry.value is not None and entry.key == increment_key(entry.key)
        return is_increment and entry.key.startswith(tuple(counter_prefixes))

    matching = (
        record
        for record in api.runtime.write_trace.search(key, prefix, *counter_prefixes)
        if belongs_to_key(record)
    )
    return deque(matching, TRACE_RECORDS_MAX)


def trace_steps(api: Api, records: Iterable[TraceRecord]) -> Iterator[TraceStep]:
    """Convert a key's raw trace records into the steps that `peernode trace` shows.

    A version fetched from a peer is reported at the time when it is stored. Storing a version also yields a
    `replaced` step for the previously stored one.
    """
    current: str | None = None
    fetched: dict[str, str] = {}
    for at_ms, action, entry, cause in records:
        version = version_of(api, entry)
        if isinstance(cause, Entry):
            if version != (winner := version_of(api, cause)):
                yield {"version": version, "at_ms": at_ms, "what": "lost", "cause": winner}
        elif cause is not None:
            fetched[version] = name_of(api, cause)
        elif action == "dropped":
            if current is not None:
                yield {"version": current, "at_ms": at_ms, "what": "dropped", "cause": None}
            current = None
        elif version != current:
            peer = fetched.pop(version, None)
            yield {"version": version, "at_ms": at_ms, "what": "fetched" if peer else "stored", "cause": peer}
            if entry.keyspace not in (COUNTERS_KEYSPACE, MEMBERS_KEYSPACE):
                if current is not None:
                    yield {"version": current, "at_ms": at_ms, "what": "replaced", "cause": version}
                current = version
        elif entry.value is None and entry.expires_ms:
            yield {"version": version, "at_ms": at_ms, "what": "erased", "cause": None}


def write_view(api: Api, entry: Entry) -> Write:
    write: Write = {
        "version": version_of(api, entry),
        "what": write_kind(entry),
        "by": None if api.node.has_voters(entry.keyspace) else name_of(api, entry.node),
        "at_ms": timestamp_ms(entry.hlc),
        "order": [entry.value_hlc, entry.is_strong_refresh, entry.hlc],
    }
    return write | {"row": entry.key[PREFIX_BYTES:].hex()} if entry.keyspace == MEMBERS_KEYSPACE else write


def write_kind(entry: Entry) -> WriteKind:
    if entry.keyspace == MEMBERS_KEYSPACE:
        if row_kind(entry.key) is None:
            return "renewal"
        return "member removal" if entry.value is None and not entry.expires_ms else "member write"
    if entry.keyspace == COUNTERS_KEYSPACE:
        return "count"
    if entry.is_deleted_counter or (entry.value is None and not entry.expires_ms):
        return "delete"
    return "renewal" if entry.is_strong_refresh else "set"
