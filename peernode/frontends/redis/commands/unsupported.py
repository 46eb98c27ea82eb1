"""Redis commands that peernode does not support. Their errors give the reason and an alternative."""

from ..resp.encoder import CommandError
from ..session import Command, RedisSession

QUEUE_ADVICE = (
    "they are used as queues, and two nodes could give the same job to different workers; "
    "keep the queue in Redis or PostgreSQL, and use peernode for results, caches and sessions"
)
NO_ADMINISTRATION = (
    "this administrative command is not supported: manage this peernode cluster with the command `peernode`"
)
NAMES_BY_REASON = {
    f"lists are not supported: {QUEUE_ADVICE}": (
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem "
        "lset ltrim rpop rpoplpush rpush rpushx sort sort_ro"
    ),
    f"blocking pops from sorted sets are not supported: {QUEUE_ADVICE}": "bzmpop bzpopmax bzpopmin",
    "geospatial commands are not supported: store coordinates in a hash": (
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch "
        "geosearchstore"
    ),
    f"streams are not supported: {QUEUE_ADVICE}": (
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim"
    ),
    "HyperLogLog is not supported: use a set, or INCR": "pfadd pfcount pfmerge",
    "LCS is not supported: GET both values and compare them in the client": "lcs",
    "this bit operation is not supported: use GETBIT, SETBIT or BITCOUNT": "bitfield bitfield_ro bitop bitpos",
    "This instance has cluster support disabled": (  # clients match on this exact text
        "asking cluster readonly readwrite"
    ),
    NO_ADMINISTRATION: (
        "bgrewriteaof bgsave debug failover lastsave lolwut migrate module monitor psync "
        "replconf replicaof restore save shutdown slaveof swapdb sync dump"
    ),
}


NOT_IN_MULTI = frozenset(("debug", "monitor", "psync", "save", "shutdown", "sync"))


def unsupported_command(name: str, reason: str) -> Command:
    def run(_: RedisSession, __: list[bytes]) -> bytes:
        raise CommandError(f"ERR {reason}")

    multi_error = "ERR Command not allowed inside a transaction" if name in NOT_IN_MULTI else f"ERR {reason}"
    return Command(name, -1, run, unsupported_error=multi_error)


COMMANDS = tuple(
    unsupported_command(name, reason) for reason, names in NAMES_BY_REASON.items() for name in names.split()
)
