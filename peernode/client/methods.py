"""What the clients ask of a daemon: for each of their methods the request that is sent, and what the answer means.

The blocking client and the one for trio both take their requests from here, and only send them in their own way.
`timeout_s` is how long the client waits for the answer: a daemon that has to ask other members gives up a little
earlier, so that it can still say why.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from operator import itemgetter
from typing import Any, Generic, Literal, NamedTuple, TypeVar, cast

from .answers import (
    Cached,
    CacheStats,
    Committed,
    Conflicts,
    Event,
    Health,
    Info,
    Item,
    Keyspace,
    Member,
    Place,
    Primary,
    Reply,
    Status,
    SyncStatus,
    TransactionStatus,
)
from .lock import Lease

T = TypeVar("T")
Bytes = bytes | str
Durability = Literal["disk", "memory"]
Level = Literal["local", "quorum"]

TIMEOUT_S = 5.0
"""How long a client waits for an answer by default. A daemon waits for other members a little less."""


def unchanged(answer: Any) -> Any:
    return answer


class Request(NamedTuple, Generic[T]):
    """A request, and what its result is made of. Parameters that are None are not sent."""

    method: str
    params: dict[str, Any]
    result: Callable[[Any], T] = unchanged


# The store


def put(
    timeout_s: float,
    key: Bytes,
    value: Bytes,
    ttl: float | None,
    keyspace: str | None,
    if_version: str | None,
    if_absent: bool,
    acks: int | None,
    durability: Durability | None,
    request_id: bytes | None,
    while_alive: bool = False,
    silence: float | None = None,
    context: str | None = None,
    after: str | None = None,
) -> Request[str]:
    params = {
        "while": "node" if while_alive else None,
        "silence_ms": milliseconds(silence),
        "context": context,
        "key": key,
        "value": value,
        "ttl_ms": milliseconds(ttl),
        "keyspace": keyspace,
        "if_version": if_version,
        "if_absent": if_absent or None,
        "acks": acks,
        "acks_wait_ms": acks_wait_ms(timeout_s, acks),
        "durability": durability,
        "request_id": request_id,
        "after": after,
    }
    return Request("kv.put", params, VERSION)


def incr(key: Bytes, by: int, keyspace: str | None, after: str | None = None) -> Request[int]:
    params = {"key": key, "by": by, "keyspace": keyspace, "after": after}
    return Request("kv.incr", params, itemgetter("value"))


def touch(key: Bytes, ttl: float, keyspace: str | None, after: str | None = None) -> Request[str]:
    """It is answered with NotFound when there is no such key."""
    params = {"key": key, "ttl_ms": milliseconds(ttl), "keyspace": keyspace, "after": after}
    return Request("kv.touch", params, VERSION)


def conflicts(
    prefix: Bytes, keyspace: str | None, begin: bytes | None, after: str | None = None
) -> Request[Conflicts]:
    """The page at `begin`. `after` is a token, as everywhere here."""
    params = {"prefix": prefix, "keyspace": keyspace, "after": begin, "after_token": after}
    return Request("kv.conflicts", params)


def resolve(
    key: Bytes,
    value: Bytes | None,
    take: str | None,
    keyspace: str | None,
    context: str | None,
    after: str | None = None,
) -> Request[str]:
    params = {"key": key, "value": value, "take": take, "keyspace": keyspace, "context": context}
    return Request("kv.resolve", params | {"after": after}, VERSION)


def put_batch(
    timeout_s: float,
    items: list[dict[str, object]],
    request_id: bytes,
    keyspace: str | None,
    acks: int | None,
    if_absent: bool = False,
    after: str | None = None,
) -> Request[list[str]]:
    wait_ms = acks_wait_ms(timeout_s, acks)
    params = {
        "items": items,
        "request_id": request_id,
        "keyspace": keyspace,
        "if_absent": if_absent or None,
        "after": after,
    }
    return Request("kv.mput", params | {"acks": acks, "acks_wait_ms": wait_ms}, itemgetter("versions"))


def get(
    key: Bytes,
    keyspace: str | None,
    level: Level | None,
    after: str | None = None,
    max_lag: float | None = None,
) -> Request[Item]:
    """It is answered with NotFound when there is no such key."""
    max_lag_ms = None if max_lag is None else round(max_lag * 1000)
    params = {"key": key, "keyspace": keyspace, "level": level, "after": after, "max_lag_ms": max_lag_ms}
    return Request("kv.get", params, lambda found: as_item({"key": encoded(key), **found}))


def get_batch(keys: Iterable[bytes], keyspace: str | None, after: str | None = None) -> Request[Found]:
    return Request("kv.mget", {"keys": keys, "keyspace": keyspace, "after": after}, Found.read)


def snapshot(
    keys: Iterable[Bytes], keyspace: str | None, after: str | None = None
) -> Request[list[Item | None]]:
    wanted = [encoded(key) for key in keys]
    params = {"keys": wanted, "keyspace": keyspace, "level": "quorum", "after": after}
    return Request("kv.mget", params, lambda answer: Found.read(answer).items)


def delete(
    timeout_s: float, key: Bytes, keyspace: str | None, if_version: str | None, after: str | None = None
) -> Request[bool]:
    params = {"key": key, "keyspace": keyspace, "if_version": if_version, "after": after}
    return Request("kv.delete", params | {"acks_wait_ms": acks_wait_ms(timeout_s)}, itemgetter("deleted"))


def scan(
    prefix: Bytes,
    begin: bytes | None,
    keyspace: str | None,
    page: int | None,
    skip_damaged: bool,
    after: str | None,
) -> Request[Page]:
    """The page behind the key `begin`. `after` is a token, as everywhere here."""
    params = {"prefix": prefix, "after": begin, "keyspace": keyspace, "limit": page, "after_token": after}
    return Request("kv.scan", params | {"skip_damaged": skip_damaged or None}, Page.read)


def watch(
    prefix: Bytes, keyspace: str | None, token: str | None, changes_only: bool
) -> Request[dict[str, Any]]:
    params = {"prefix": prefix, "keyspace": keyspace, "from": token, "changes_only": changes_only or None}
    return Request("kv.watch", params)


def token(after: str | None) -> Request[str]:
    return Request("kv.token", {"after": after}, itemgetter("token"))


def as_item(found: dict[str, Any]) -> Item:
    """An entry as an `Item`. A later daemon may tell more of it."""
    return Item._make(map(found.get, Item._fields))


class Found(NamedTuple):
    """The answer to `get_batch`: `next` is the number of the first key that did not fit into it, if any."""

    items: list[Item | None]
    next: int | None

    @classmethod
    def read(cls, answer: dict[str, Any]) -> Found:
        items = [None if one.get("missing") else as_item(one) for one in answer["items"]]
        return cls(items, answer["next"])


class Page(NamedTuple):
    """The answer to `scan`: `next` is the key after which the next page begins, if any."""

    items: list[Item]
    next: bytes | None
    damaged: list[bytes]

    @classmethod
    def read(cls, answer: dict[str, Any]) -> Page:
        return cls([as_item(one) for one in answer["items"]], answer["next"], answer.get("damaged", []))


# Transactions and locks


def commit(params: dict[str, Any]) -> Request[Committed]:
    return Request("txn.commit", params)


def transactions() -> Request[list[TransactionStatus]]:
    return Request("txn.list", {})


def transaction_status(txid: str) -> Request[TransactionStatus]:
    return Request("txn.status", {"txid": txid})


def acquire(name: str, ttl: float) -> Request[int]:
    return Request("lock.acquire", {"name": name, "ttl_ms": milliseconds(ttl)}, itemgetter("fence"))


def renew(lease: Lease) -> Request[object]:
    lease.check()
    params = {"name": lease.name, "ttl_ms": milliseconds(lease.ttl_s), "fence": lease.fence}
    return Request("lock.renew", params)


def release(lease: Lease) -> Request[object]:
    lease.check()
    return Request("lock.release", {"name": lease.name, "fence": lease.fence})


# Keyspaces


def create_keyspace(name: str, policy: str | None, voters: Iterable[str] | None) -> Request[Keyspace]:
    named = None if voters is None else list(voters)
    return Request("keyspace.create", {"name": name, "policy": policy, "voters": named}, _keyspace)


def keyspaces() -> Request[list[Keyspace]]:
    return Request("keyspace.list", {})


def keyspace(name: str) -> Request[Keyspace]:
    return Request("keyspace.show", {"name": name}, _keyspace)


def _keyspace(answer: Keyspace) -> Keyspace:
    """Without the token, which is no part of it: programs compare what different calls say of one keyspace."""
    cast("dict[str, object]", answer).pop("token", None)
    return answer


def set_voters(timeout_s: float, name: str, voters: Iterable[str], force: bool) -> Request[Keyspace]:
    wait_ms = max(1, round(timeout_s * 400))  # twice: for those before, and for these
    params = {"name": name, "voters": list(voters), "force": force or None, "timeout_ms": wait_ms}
    return Request("keyspace.voters", params)


def primary(timeout_s: float, name: str, node: str | None) -> Request[Primary]:
    return Request("keyspace.primary", {"name": name, "node": node, "timeout_ms": patience_ms(timeout_s)})


def keep_keyspace(name: str, keyspace_id: str) -> Request[Keyspace]:
    return Request("keyspace.keep", {"name": name, "id": keyspace_id})


def vouch() -> Request[object]:
    return Request("keyspace.vouch", {})


def drop_keyspace(name: str, keyspace_id: str) -> Request[object]:
    return Request("keyspace.drop", {"name": name, "id": keyspace_id})


# Events


def publish(topic: str, data: Bytes, acks: int | None) -> Request[str]:
    return Request("event.publish", {"topic": topic, "data": data, "acks": acks}, itemgetter("id"))


def subscribe(
    pattern: str, replay: bool | int, resume: list[Place] | None, answers: bool
) -> Request[dict[str, Any]]:
    params = {"pattern": pattern, "replay": replay or None, "resume": resume, "answers": answers or None}
    return Request("event.subscribe", params)


def request(timeout_s: float, topic: str, data: Bytes, want: int | None) -> Request[list[Reply]]:
    params = {"topic": topic, "data": data, "want": want, "timeout_ms": patience_ms(timeout_s)}
    return Request("event.request", params, lambda answer: [Reply(**reply) for reply in answer["replies"]])


def reply(request: Event, data: Bytes | None, error: str | None) -> Request[object]:
    return Request("event.reply", {"request": request.request, "data": data, "error": error})


# The local cache


def cache_put(key: Bytes, value: Bytes, ttl: float | None) -> Request[object]:
    return Request("cache.put", {"key": key, "value": value, "ttl_ms": milliseconds(ttl)})


def cache_get(key: Bytes) -> Request[Cached]:
    """It is answered with NotFound when there is no such entry."""
    return Request("cache.get", {"key": key}, lambda found: Cached(**found))


def cache_delete(key: Bytes) -> Request[bool]:
    return Request("cache.delete", {"key": key}, itemgetter("deleted"))


def cache_invalidate(key: Bytes | None, pattern: Bytes | None, local: bool) -> Request[int]:
    params = {"key": key, "pattern": pattern, "local": local or None}
    return Request("cache.invalidate", params, itemgetter("removed"))


def cache_clear() -> Request[int]:
    return Request("cache.clear", {}, itemgetter("removed"))


def cache_stats() -> Request[CacheStats]:
    return Request("cache.stats", {})


def cache_subscribe(pattern: Bytes | None, resume: bool = False) -> Request[dict[str, Any]]:
    return Request("cache.subscribe", {"pattern": pattern, "resume": resume or None})


# The cluster


def members() -> Request[list[Member]]:
    return Request("members.list", {})


def members_subscribe(resume: list[tuple[str, int, str]] | None = None) -> Request[dict[str, Any]]:
    return Request("members.subscribe", {"resume": resume})


def tags(
    tags: Mapping[str, str] | None = None, remove: Iterable[str] | None = None
) -> Request[dict[str, str]]:
    names = [remove] if isinstance(remove, str) else None if remove is None else list(remove)
    given = None if tags is None else dict(tags)
    return Request("node.tags", {"set": given, "remove": names}, itemgetter("tags"))


def status() -> Request[Status]:
    return Request("node.status", {})


def health() -> Request[Health]:
    return Request("node.health", {})


def sync_status() -> Request[SyncStatus]:
    return Request("sync.status", {})


def skip_first_sync() -> Request[object]:
    return Request("sync.skip", {})


def info() -> Request[Info]:
    return Request("api.info", {})


# Parameters


VERSION: Callable[[Any], str] = itemgetter("version")


def encoded(text: Bytes) -> bytes:
    """A string means its UTF-8."""
    return text.encode() if isinstance(text, str) else text


def milliseconds(ttl_s: float | None) -> int | None:
    """Seconds in whole milliseconds. A tiny `ttl` becomes 1, not 0; the daemon refuses 0 and less."""
    return None if ttl_s is None else round(ttl_s * 1000) or int(ttl_s > 0)


def acks_wait_ms(timeout_s: float, acks: int | None = None) -> int | None:
    """How long the daemon may wait until other members hold a write.

    None leaves it to the daemon: right for a coordinated keyspace, unless the client waits for less than usual.
    """
    return patience_ms(timeout_s) if acks or timeout_s < TIMEOUT_S else None


def patience_ms(timeout_s: float) -> int:
    """How long a daemon may take for an answer that needs other members: a little less than the client waits."""
    return max(1, round(timeout_s * 800))
