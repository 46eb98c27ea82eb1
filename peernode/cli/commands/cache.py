"""The `cache` commands: use one node's local TTL cache, and invalidate keys in the caches of all nodes."""

from os import fsencode

import click

from ...client.limits import REQUEST_BYTES_MAX
from ...responses import CacheStats
from ...text.json_bytes import as_json
from ..global_options import Context, Duration, plain_group
from .kv_crud import read_value


@plain_group
def cache() -> None:
    """Use this node's in-memory TTL cache, which is not replicated."""


@cache.subcommand("put")
@click.argument("key")
@click.argument("value")
@click.option("--ttl", type=Duration(), metavar="5m", help="Expire the key after this time. Default: 5m.")
def put(context: Context, key: str, value: str, ttl: int | None) -> None:
    """Cache VALUE under KEY on this node.

    If VALUE is -, it is read from standard input.

    \b
    peernode cache put user/42 '{"name": "Ada"}' --ttl 30s
    """
    content = read_value(value, REQUEST_BYTES_MAX)
    with context.connect() as node:
        node.call("cache.put", key=fsencode(key), value=content, ttl_ms=ttl)
    context.output.result(as_json("key", fsencode(key)), "ok")


@cache.subcommand("get")
@click.argument("key")
def get(context: Context, key: str) -> None:
    """Print the cached value of KEY.

    Exits with code 3 if KEY is not in this node's cache, or has expired.

    \b
    peernode cache get user/42
    peernode cache get user/42 --json
    """
    with context.connect() as node:
        response = node.call("cache.get", key=fsencode(key))
    if context.output.is_json:
        fields = {**as_json("key", fsencode(key)), **as_json("value", response["value"])}
        context.output.document({**fields, "expires_in_ms": response["expires_in_ms"]})
    else:
        context.output.value(response["value"])


@cache.subcommand("del")
@click.argument("keys", nargs=-1, required=True, metavar="KEY...")
def delete(context: Context, keys: tuple[str, ...]) -> int:
    """Delete keys from this node's cache only.

    Exits with code 3 if none of the keys was cached.

    \b
    peernode cache del user/42
    """
    with context.connect() as node:
        deleted = sum(node.cache_delete(fsencode(key)) for key in keys)
    context.output.result({"deleted": deleted}, f"deleted {deleted} of {len(keys)}")
    return 0 if deleted else 3


@cache.subcommand("invalidate")
@click.argument("keys", nargs=-1, metavar="[KEY...]")
@click.option(
    "--pattern",
    "patterns",
    multiple=True,
    metavar="GLOB",
    help="Invalidate all keys that match GLOB.",
)
@click.option("--local", is_flag=True, help="Invalidate on this node only.")
def invalidate(context: Context, keys: tuple[str, ...], patterns: tuple[str, ...], local: bool) -> None:
    """Remove keys from the cache of every node.

    Clients that subscribe to invalidations are notified.

    In GLOB, * matches any sequence of bytes, ? matches one byte, and \\ escapes the next byte.

    \b
    peernode cache invalidate user/42
    peernode cache invalidate --pattern 'user/42/*'
    """
    if not keys and not patterns:
        raise click.UsageError("specify at least one KEY or --pattern")
    with context.connect() as node:
        removed = sum(node.cache_invalidate(fsencode(key), local=local) for key in keys)
        removed += sum(node.cache_invalidate(pattern=fsencode(glob), local=local) for glob in patterns)
    context.output.result(
        {"removed": removed},
        f"removed {removed} from this node's cache{'' if local else ', and notified the other nodes'}",
    )


@cache.subcommand("clear")
def clear(context: Context) -> None:
    """Empty this node's cache. Other nodes are not affected.

    \b
    peernode cache clear
    """
    with context.connect() as node:
        removed = node.cache_clear()
    context.output.result({"removed": removed}, f"removed {removed} from this node's cache")


@cache.subcommand("stats")
def stats(context: Context) -> None:
    """Show cache usage and hit rate since the daemon started.

    \b
    peernode cache stats
    peernode cache stats --json
    """
    with context.connect() as node:
        counters = node.cache_stats()
    if context.output.is_json:
        context.output.document(counters)
    else:
        context.output.fields(format_stats(counters))


def format_stats(counters: CacheStats) -> dict[str, object]:
    lookups = counters["hits"] + counters["misses"]
    return {
        "entries": f"{counters['entries']} of {counters['entries_max']}",
        "bytes": f"{counters['bytes']} of {counters['bytes_max']}",
        "hits": f"{counters['hits']} of {lookups} ({counters['hit_rate']:.1%})",
        "evictions": counters["evictions"],
        "expired": counters["expired"],
        "invalidated": f"{counters['invalidated']} by {counters['invalidations']} invalidations",
        "emptied": f"{counters['emptied']} times, because pattern invalidations arrived too quickly",
        "subscriptions": counters["subscriptions"],
    }


COMMANDS = {"cache": cache}
