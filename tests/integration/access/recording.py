"""Records what a real daemon touches for its clients, and which needs it has checked for them.

    daemon = daemons("a").start(prefix=RECORDING)
    with recorded(daemon) as record:
        ...  # one request, as a user who has every grant
    assert not record.uncovered

The recording is made where frontends enter the core: at its inputs and queries, the blobs and the TTL cache.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from peernode.api.data.local_memory_cache import TtlCache
from peernode.features.blobs.service import BlobService
from peernode.features.blobs.uploads import Uploads
from peernode.features.history import methods as history_methods
from peernode.features.history import recovery
from peernode.protocol.access.rights import Level, Permission, Rights, Scope
from peernode.protocol.collections.queries import CollectionQueries
from peernode.protocol.features.events.replay_buffer import EventCursor
from peernode.protocol.keyspaces.definitions import INTERNAL_KEYSPACES, KeyspaceDefinition
from peernode.protocol.keyspaces.index import Keyspaces
from peernode.protocol.kv.counters.increment import Counters
from peernode.protocol.kv.reads import KeyReader
from peernode.protocol.store_queries import StoreQueries
from peernode.runtime.local_store import LocalStore
from peernode.runtime.runtime import Runtime
from tests.e2e.harness.daemons import Daemon
from tests.e2e.harness.patched_daemon import patched

from ...e2e.sharding.deadlines import LONG_DEADLINES

RECORDING = patched(f"""
{LONG_DEADLINES}
# The dashboard's periodic read of the bridges' reports would be recorded as an access of the current request.
from peernode.frontends.http.dashboard import bridge_memory
bridge_memory.OBSERVE_S = float("inf")

import sys
sys.path.append({str(Path(__file__).parents[3])!r})
from tests.integration.access.recording import install
install()
""")
READ, WRITE, ADMIN = Level
KEYSPACE_NAMES: dict[int, str] = {}


@dataclass
class Record:
    """The needs that were checked and allowed, and the accesses that were made."""

    needs: list[Permission] = field(default_factory=list)
    touched: list[Permission] = field(default_factory=list)

    @property
    def uncovered(self) -> list[Permission]:
        """The accesses that a user with exactly the checked needs would have no right to."""
        return [it for it in self.touched if not Rights(self.needs).allows(it)]


@contextmanager
def recorded(daemon: Daemon) -> Iterator[Record]:
    """Yield a record that is filled when the block ends."""
    path, record = daemon.home / f"{daemon.pid}.record", Record()
    start = path.stat().st_size
    yield record
    for line in path.read_bytes()[start:].split(b"\n")[:-1]:
        kind, permission = msgspec.json.decode(line, type=tuple[str, Permission])
        getattr(record, kind).append(permission)


def install() -> None:
    """Start recording. Runs in the daemon's process."""
    path = Path(os.environ["PEERNODE_HOME"], f"{os.getpid()}.record")
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def spy(
        owner: object, names: str, describe: Callable[..., Iterable[Permission]], kind: str = "touched"
    ) -> None:
        def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
            def method(self: object, *args: Any, **options: Any) -> Any:
                result = original(self, *args, **options)
                for permission in describe(result, *args, **options):
                    os.write(file, msgspec.json.encode((kind, permission)) + b"\n")
                return result

            return method

        for name in names.split():
            setattr(owner, name, wrap(getattr(owner, name)))

    spy(Rights, "allows", lambda is_allowed, need: [need] * is_allowed, "needs")
    spy(Keyspaces, "resolve resolve_local find_sharded", _note_name)
    spy(Runtime, "dispatch", lambda _, node_input: _accesses_of(node_input))
    spy(
        StoreQueries,
        "get scan scan_unresolved newest watcher",
        lambda _, *args, **__: _keys(READ, args[0], args[1]),
    )
    spy(Counters, "latest", lambda _, full_key, *__: _keys(READ, *full_key))
    spy(KeyReader, "plain_values", lambda _, keyspace, keys, *__: _keys(READ, keyspace, *keys))
    spy(LocalStore, "count_keys", lambda _, keyspace, *__: _keys(READ, keyspace, b""))
    spy(StoreQueries, "size_of", lambda _, keyspace: _keys(READ, keyspace, b""))
    spy(
        CollectionQueries,
        "state member page index_after_loading",
        lambda _, full_key, *__, **___: _keys(READ, *full_key),
    )
    spy(
        BlobService,
        "pin state chunk_list read_chunk",
        lambda _, keyspace, *__, **___: _keys(READ, keyspace, b""),
    )
    spy(Uploads, "open_upload admit_write", lambda _, keyspace, *__, **___: _keys(WRITE, keyspace, b""))
    for module in (history_methods, recovery):
        spy(module, "records_in", lambda _, keys, *__: _keys(WRITE, keys.keyspace, keys.key))
    spy(EventCursor, "__init__", _subscribed)
    spy(TtlCache, "get", lambda _, key, *__: [Permission(READ, Scope.CACHE, "", key)])
    spy(TtlCache, "put delete invalidate", lambda _, key, *__: [Permission(WRITE, Scope.CACHE, "", key)])
    spy(TtlCache, "invalidate_glob", lambda _, glob, *__: [Permission(WRITE, Scope.CACHE, "", glob.prefix)])
    spy(TtlCache, "clear", lambda removed: [Permission(WRITE, Scope.CACHE)] if removed else [])


def _note_name(resolved: object, _: str) -> list[Permission]:
    if isinstance(resolved, KeyspaceDefinition):
        KEYSPACE_NAMES[resolved.id] = resolved.name
    return []


def _keys(level: Level, keyspace: str | int | KeyspaceDefinition, *keys: bytes) -> list[Permission]:
    if isinstance(keyspace, KeyspaceDefinition):
        keyspace = keyspace.name
    if keyspace in INTERNAL_KEYSPACES:
        return []
    name = keyspace.strip() if isinstance(keyspace, str) else KEYSPACE_NAMES.get(keyspace, str(keyspace))
    return [Permission(level, Scope.KEYS, name, key) for key in keys]


def _subscribed(
    *_: object, prefix: bytes | None = None, is_responder: bool = False, **__: object
) -> list[Permission]:
    return [] if prefix is None else [Permission(WRITE if is_responder else READ, Scope.TOPICS, "", prefix)]


def _accesses_of(it: Any) -> Iterator[Permission]:
    match type(it).__name__:
        case "ShardInput":
            yield from _accesses_of(msgspec.structs.astuple(it)[1])
        case "RecordedWrite":
            yield from _accesses_of(it.write)
        case "EraseHistory":
            yield from _keys(WRITE, it.keys.keyspace, it.keys.key)
        case "SetRetention":
            yield from _keys(ADMIN, it.keyspace, b"")
        case "Transact":
            for operation in (*it.checks, *it.guards, *it.writes):
                yield from _accesses_of(operation)
        case "Expect" | "ReadFresh":
            yield from _keys(READ, it.keyspace, it.key)
        case "QuorumRead":
            for keyspace, key in it.full_keys:
                yield from _keys(READ, keyspace, key)
        case "WriteKeys":
            yield from _keys(WRITE, it.keyspace, *it.keys)
        case "PutMany":
            yield from _keys(WRITE, it.keyspace, *(item[0] for item in it.items))
        case "CreateKeyspace" if it.name == "locks":
            pass  # the first lock creates it
        case "CreateKeyspace" | "DropKeyspace" | "KeepKeyspace" | "SetVoters" | "SetPrimary" | "Rebalance":
            yield from _keys(ADMIN, msgspec.structs.astuple(it)[1], b"")
        case "Publish" | "PublishRequest" if not it.topic.startswith("peernode-"):
            yield Permission(WRITE, Scope.TOPICS, "", it.topic.encode(errors="surrogateescape"))
        case _ if hasattr(it, "keyspace") and hasattr(it, "key"):
            yield from _keys(WRITE, it.keyspace, it.key)
