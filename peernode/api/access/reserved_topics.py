"""The topics on which peernode itself speaks, and what a client needs to use them on any frontend.

| Topics | Rule |
|---|---|
| `peernode.*` | A node's notifications to its own subscribers. The core lets no client publish them. |
| `DAEMON_TOPICS` | Only daemons publish and answer. Clients may request diagnostic reports. |
| `BRIDGE_TOPICS` | They count as keys of the keyspace `bridges`. Only a pattern that spells them out matches. |
| `redis/__keyspace@*`, `redis/__keyevent@*` | They count as the keys that they report on. |

The rules are checked by the member that a client is connected to. Members trust each other's events.
"""

from collections.abc import Callable
from urllib.parse import unquote_to_bytes

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.errors import RequestError
from peernode.protocol.limits import TOPIC_CHARS_MAX

from ...method_table import REPORT_TOPIC

CONFIRMATION_TOPIC = "peernode-access"
SUBSCRIBERS_TOPIC = "peernode-redis-subscribers"
"""The topic on which each node announces its Redis subscriber count per channel."""
DAEMON_TOPICS = tuple(map(str.encode, (REPORT_TOPIC, CONFIRMATION_TOPIC, SUBSCRIBERS_TOPIC)))
DAEMON_TOPIC_ERROR = RequestError(
    "not_allowed",
    "the daemons use this topic among themselves",
    "choose a topic without the prefix peernode-",
)

BRIDGE_TOPICS = (b"bridges.files.", b"bridges.keep.")
"""The topics on which bridges give their current status, as an open dashboard asks every few seconds."""

REDIS_TOPIC_PREFIX = b"redis/"
KEYSPACE_EVENTS, KEY_EVENTS = NOTIFICATIONS = b"__keyspace@", b"__keyevent@"


def publish_needs(topic: bytes) -> list[Permission]:
    """Return the needs for publishing an event or a request. Redis subscribers receive both."""
    needs = [Permission(Level.WRITE, Scope.TOPICS, prefix=topic)]
    if topic.startswith(REDIS_TOPIC_PREFIX):
        needs += notification_needs(unquote_to_bytes(topic[len(REDIS_TOPIC_PREFIX) : TOPIC_CHARS_MAX]))
    return needs


def notification_needs(
    channel: bytes, notified_keys: Callable[[bytes], Permission | None] = lambda _: None
) -> list[Permission]:
    """Return what a publisher needs besides the topic, if a Redis channel looks like a keyspace notification.

    That is the right to change the keys, which `notified_keys` names. Only a Redis port knows the keyspace of a
    database, and patterns such as `__keyevent@*` also match invalid numbers, so the fallback is all keys.
    """
    if not channel.startswith(NOTIFICATIONS):
        return []
    return [notified_keys(channel) or Permission(Level.WRITE, Scope.ALL_KEYS)]
