"""Commands of Redis that are not here, with the reason and the way out."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .command import Command
from .reply import Failure

if TYPE_CHECKING:
    from .session import Session

QUEUES = (
    "they are used as queues, where each job must be taken by one worker, and here two nodes could hand out one; "
    "keep the queue in Redis or PostgreSQL, and results, cache and sessions here"
)
KINDS = {
    f"lists are not kept here: {QUEUES}": (
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem "
        "lset ltrim rpop rpoplpush rpush rpushx sort sort_ro"
    ),
    f"nobody waits for a member of a sorted set here: {QUEUES}": "bzmpop bzpopmax bzpopmin",
    "there are no places here: keep coordinates in a hash": (
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch "
        "geosearchstore"
    ),
    f"streams are not kept here: {QUEUES}": (
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim"
    ),
    "there are no estimates of counts here: use a set, or INCR": "pfadd pfcount pfmerge",
    "values are not compared here: GET both": "lcs",
    "only single bits can be read and set here: GETBIT, SETBIT, BITCOUNT": "bitfield bitfield_ro bitop bitpos",
    "This instance has cluster support disabled": "cluster",  # clients look for these words
    "this is a node of a peernode cluster, which is operated by the command `peernode`": (
        "acl bgrewriteaof bgsave debug failover lastsave lolwut migrate module monitor psync readonly "
        "readwrite replconf replicaof restore save shutdown slaveof swapdb sync dump"
    ),
}


NOT_IN_MULTI = frozenset(("debug", "monitor", "psync", "save", "shutdown", "sync"))


def refused(name: str, text: str) -> Command:
    def run(_: Session, __: list[bytes]) -> bytes:
        raise Failure(f"ERR {text}")

    refusal = "ERR Command not allowed inside a transaction" if name in NOT_IN_MULTI else f"ERR {text}"
    return Command(name, -1, run, refusal=refusal)


COMMANDS = tuple(refused(name, text) for text, names in KINDS.items() for name in names.split())
