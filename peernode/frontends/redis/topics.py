"""Maps Redis channels to cluster event topics, `redis/NAME`, which `peernode subscribe` can also receive.

A channel name may contain any bytes, but a topic only printable characters. Other bytes are percent-encoded, as in
`%0A`.
"""

from urllib.parse import quote, unquote_to_bytes

from peernode.protocol.limits import TOPIC_CHARS_MAX, VALUE_BYTES_MAX

from ...api.access.reserved_topics import REDIS_TOPIC_PREFIX
from .resp.encoder import CommandError

CHANNEL = "channel"
PATTERN = "pattern"
SHARD = "shard"
ChannelKey = tuple[str, bytes]
"""The target of a subscription as (kind, name), where the kind is `CHANNEL`, `PATTERN` or `SHARD`."""

PREFIXES = {REDIS_TOPIC_PREFIX.decode(): CHANNEL, "redis-shard/": SHARD}
UNESCAPED_CHARS = " /:#@!$&'()*+,;=?[]{}"


def topic_of(channel_key: ChannelKey) -> str:
    """Return the cluster event topic of a Redis channel. Raises `CommandError` if the name is too long."""
    kind, channel = channel_key
    try:
        text = channel.decode()
    except UnicodeDecodeError:
        text = "\n"
    name = text if text.isprintable() and "%" not in text else quote(channel, safe=UNESCAPED_CHARS)
    prefix = next(prefix for prefix, prefix_kind in PREFIXES.items() if prefix_kind == kind)
    if len(name) > TOPIC_CHARS_MAX - len(prefix):
        raise CommandError(f"ERR a channel name can have at most {TOPIC_CHARS_MAX - len(prefix)} characters")
    return prefix + name


def channel_of(topic: str) -> ChannelKey:
    """Return the Redis channel of a cluster event topic. The topic must start with one of `PREFIXES`."""
    prefix, _, name = topic.partition("/")
    return PREFIXES[f"{prefix}/"], unquote_to_bytes(name) if "%" in name else name.encode()


def check_message(message: bytes) -> None:
    """Raise `CommandError` if a message is too large to publish."""
    if len(message) > VALUE_BYTES_MAX:
        text = (
            f"a message can have at most {VALUE_BYTES_MAX} bytes; store larger data separately, "
            "and publish its key"
        )
        raise CommandError(f"ERR {text}")
