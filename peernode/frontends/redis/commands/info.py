"""INFO, CONFIG and other commands that describe the server. Most clients send some when they connect."""

import os
import sys

from peernode.protocol.limits import VALUE_BYTES_MAX
from peernode.protocol.types import node_text

from ....api.metrics import RedisCounts
from ....limits import CLIENTS_MAX
from ....system.memory import resident_bytes
from ..globs import compile_glob
from ..keyspace_events import normalize_event_flags
from ..resp.encoder import EMPTY_ARRAY, OK, REDIS_VERSION, ZERO, CommandError, array, bulk
from ..session import Command, RedisSession, command_group

FIXED_SETTINGS = {
    "appendfsync": "always",
    "appendonly": "yes",
    "databases": "16",
    "maxclients": str(CLIENTS_MAX),
    "maxmemory": "0",
    "maxmemory-policy": "noeviction",
    "proto-max-bulk-len": str(VALUE_BYTES_MAX),
    "save": "",
    "timeout": "0",
}
"""Read-only settings reported by CONFIG GET. The persistence values reflect that each write is durable before it is
acknowledged.
"""

COMPAT_SETTINGS = {
    "activedefrag": "no",
    "hash-max-listpack-entries": "512",
    "hash-max-listpack-value": "64",
    "hash-max-ziplist-entries": "512",
    "hash-max-ziplist-value": "64",
    "latency-monitor-threshold": "0",
    "lazyfree-lazy-user-del": "no",
    "lazyfree-lazy-user-flush": "no",
    "list-compress-depth": "0",
    "list-max-listpack-size": "-2",
    "list-max-ziplist-size": "-2",
    "set-max-intset-entries": "512",
    "slowlog-log-slower-than": "10000",
    "slowlog-max-len": "128",
    "tracking-table-max-keys": "1000000",
    "zset-max-listpack-entries": "128",
    "zset-max-listpack-value": "64",
    "zset-max-ziplist-entries": "128",
    "zset-max-ziplist-value": "64",
}
"""Defaults of Redis's storage and monitoring settings, which are accepted for compatibility.

CONFIG GET returns the value that was set, but only `tracking-table-max-keys` has an effect.
"""


def info(session: RedisSession, arguments: list[bytes]) -> bytes:
    requested = {argument.decode(errors="replace").lower() for argument in arguments[1:]}
    if requested & {"all", "everything"}:
        requested = {name.lower() for name in SECTIONS}
    elif not requested or "default" in requested:
        requested |= {name.lower() for name in SECTIONS} - ({"commandstats"} - requested)
    sections = [
        f"# {name}\r\n" + "".join(f"{field}:{value}\r\n" for field, value in make(session).items())
        for name, make in SECTIONS.items()
        if name.lower() in requested
    ]
    return session.encode_verbatim("\r\n".join(sections))


def server(session: RedisSession) -> dict[str, object]:
    api = session.context.api
    return {
        "redis_version": REDIS_VERSION.decode(),
        "redis_mode": session.mode,
        "server_name": "peernode",
        "os": f"{os.uname().sysname} {os.uname().release} {os.uname().machine}",
        "arch_bits": sys.maxsize.bit_length() + 1,
        "process_id": os.getpid(),
        "run_id": f"{api.node.identity.run:040x}",
        "tcp_port": session.local_address.rpartition(":")[2],
        "server_time_usec": session.context.time_ms * 1000,
        "uptime_in_seconds": api.uptime_ms // 1000,
        "uptime_in_days": api.uptime_ms // 86_400_000,
        "node": node_text(api.node.node_id),
    }


def clients(session: RedisSession) -> dict[str, object]:
    sessions = session.sessions.values()
    return {
        "connected_clients": len(sessions),
        "maxclients": CLIENTS_MAX,
        "blocked_clients": 0,
        "pubsub_clients": sum(bool(other.subscriptions) for other in sessions),
    }


def memory(session: RedisSession) -> dict[str, object]:
    runtime = session.context.api.runtime
    used_bytes = runtime.disk.store_bytes()[1]
    return {
        "used_memory": used_bytes,
        "used_memory_dataset": used_bytes,
        **({"used_memory_rss": rss_bytes} if (rss_bytes := resident_bytes()) else {}),
        "maxmemory": runtime.memory.target_bytes,
        "maxmemory_policy": "noeviction",
        "lazyfree_pending_objects": 0,
    }


def persistence(session: RedisSession) -> dict[str, object]:
    store = session.context.api.store.queries
    return {
        "loading": int(store.completeness.awaits_first_sync),  # clients wait until loading is 0
        "async_loading": 0,
        "rdb_bgsave_in_progress": 0,
        "rdb_last_bgsave_status": "ok",
        "aof_enabled": 1,
        "aof_last_write_status": "err" if session.context.api.runtime.disk.measure().full_reason else "ok",
        "aof_last_fsync_usec": round(session.context.api.runtime.disk.health.last_sync_s * 1e6),
    }


def stats(session: RedisSession) -> dict[str, object]:
    frontend, context = session.frontend, session.context
    return {
        "total_connections_received": frontend.connection_count - frontend.connections_at_reset,
        "total_commands_processed": frontend.requests,
        "expired_keys": context.api.store.queries.expired - context.counts.expired_before,
        "evicted_keys": 0,
        "keyspace_hits": context.counts.hits,
        "keyspace_misses": context.counts.misses,
        "pubsub_channels": len(
            {
                channel
                for redis_session in session.sessions.values()
                for channel in redis_session.subscriptions
            }
        ),
    }


def cpu(_: RedisSession) -> dict[str, object]:
    used = os.times()
    return {"used_cpu_sys": f"{used.system:.6f}", "used_cpu_user": f"{used.user:.6f}"}


def commandstats(session: RedisSession) -> dict[str, object]:
    counts = session.context.counts
    return {
        f"cmdstat_{name}": (
            f"calls={count},usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls={counts.failed_calls[name]}"
        )
        for name, count in counts.calls.items()
    }


def replication(_: RedisSession) -> dict[str, object]:
    return {"role": "master", "connected_slaves": 0, "master_repl_offset": 0}


def cluster(session: RedisSession) -> dict[str, object]:
    return {"cluster_enabled": int(session.is_cluster)}


def keyspace(session: RedisSession) -> dict[str, object]:
    fields: dict[str, object] = {}
    databases = session.frontend.databases[: 1 if session.is_cluster else None]
    for database_number, database in enumerate(
        () if session.context.api.store.queries.filling_error else databases
    ):
        if not session.may_read(database, b""):
            continue
        parts = session.frontend.changes.shards_of(database.name) if session.is_cluster else [database]
        try:
            counts = [part.key_counts() or (0, 0) for part in parts]
        except CommandError:
            continue  # the keyspace is sharded or unusable, but clients need INFO in order to connect
        keys, keys_with_ttl = sum(count[0] for count in counts), sum(count[1] for count in counts)
        if keys:
            fields[f"db{database_number}"] = f"keys={keys},expires={keys_with_ttl},avg_ttl=0"
    return fields


SECTIONS = {
    "Server": server,
    "Clients": clients,
    "Memory": memory,
    "Persistence": persistence,
    "Stats": stats,
    "Replication": replication,
    "CPU": cpu,
    "Commandstats": commandstats,
    "Cluster": cluster,
    "Keyspace": keyspace,
}


def config_get(session: RedisSession, arguments: list[bytes]) -> bytes:
    settings = {
        name.encode(): value for name, value in {**FIXED_SETTINGS, **session.context.settings}.items()
    }
    requested: set[bytes] = set()
    for pattern in arguments[2:]:
        session.context.budget.checkpoint()
        requested.update(filter(compile_glob(pattern.lower()).fullmatch, settings))
    return session.encode_map(
        {bulk(name): bulk(value.encode()) for name, value in settings.items() if name in requested}
    )


def config_set(session: RedisSession, arguments: list[bytes]) -> bytes:
    """Handle CONFIG SET. Only the settings in `RequestContext.settings` can be changed.

    Setting a read-only setting to its current value succeeds too.
    """
    if len(arguments) % 2:
        raise CommandError("ERR wrong number of arguments for 'config|set' command")
    changes: dict[str, str] = {}
    for name, value in zip(arguments[2::2], arguments[3::2], strict=True):
        setting, text = name.decode(errors="replace").lower(), value.decode(errors="replace")
        if setting in changes:
            raise CommandError(
                f"ERR CONFIG SET failed (possibly related to argument '{setting}') - duplicate parameter"
            )
        if setting in session.context.settings:
            changes[setting] = text if setting in COMPAT_SETTINGS else normalize_event_flags(text)
        elif setting not in FIXED_SETTINGS:
            raise CommandError(f"ERR Unknown option or number of arguments for CONFIG SET - '{setting}'")
        elif FIXED_SETTINGS[setting] != text:
            reason = "can't set immutable config"
            raise CommandError(f"ERR CONFIG SET failed (possibly related to argument '{setting}') - {reason}")
    if changes.get("notify-keyspace-events"):
        session.check_sees_changes("keyspace events")
    session.context.settings.update(changes)
    session.frontend.changes.update_subscription()
    session.frontend.changes.tracking.evict_excess()
    return OK


def resetstat(session: RedisSession, _: list[bytes]) -> bytes:
    frontend, context = session.frontend, session.context
    frontend.connections_at_reset, frontend.requests = frontend.connection_count, 0
    context.counts = context.api.shared.redis = RedisCounts()
    context.counts.expired_before = context.api.store.queries.expired
    return OK


def time(session: RedisSession, _: list[bytes]) -> bytes:
    """Handle TIME: return the cluster time, which is the clock that key expiry uses."""
    seconds, ms = divmod(session.context.time_ms, 1000)
    return array([bulk(b"%d" % seconds), bulk(b"%d" % (ms * 1000))])


def role(_: RedisSession, __: list[bytes]) -> bytes:
    return array([bulk(b"master"), ZERO, EMPTY_ARRAY])


def reply_ok(_: RedisSession, __: list[bytes]) -> bytes:
    return OK


def reply_empty(_: RedisSession, __: list[bytes]) -> bytes:
    return EMPTY_ARRAY


def reply_zero(_: RedisSession, __: list[bytes]) -> bytes:
    return ZERO


COMMANDS = (
    Command("info", -1, info),
    Command("time", 1, time),
    Command("role", 1, role),
    command_group(
        "config",
        Command("config|get", -3, config_get),
        Command("config|set", -4, config_set),
        Command("config|resetstat", 2, resetstat),
    ),
    command_group(
        "slowlog",
        Command("slowlog|get", -2, reply_empty),
        Command("slowlog|len", 2, reply_zero),
        Command("slowlog|reset", 2, reply_ok),
    ),
    command_group(
        "latency",
        Command("latency|latest", 2, reply_empty),
        Command("latency|history", 3, reply_empty),
        Command("latency|reset", -2, reply_zero),
    ),
)
