"""The configuration of the Redis frontend, taken from the daemon's options."""

import msgspec

from ...net.listen_addresses import Listener

DEFAULT_PORT = 6379
DEFAULT_CLUSTER_PORT = 6380


def default_keyspace(database: int) -> str:
    """Return the keyspace of a database for which `--redis-db` names none."""
    return f"redis/{database}" if database else "redis"


class RedisConfig(msgspec.Struct, frozen=True):
    """The listening sockets and the options of the Redis frontend.

    `password` is None if clients need not authenticate. `databases` maps a database number to a keyspace name,
    overriding the default name.
    """

    listener: Listener | None = None
    password: bytes | None = None
    databases: dict[int, str] = msgspec.field(default_factory=dict)
    locks: tuple[str, ...] = ()
    """Glob patterns of the keys that are treated as cluster-wide locks (`--redis-locks`)."""
    cluster_listener: Listener | None = None
    cluster_address: str = ""
    """The address of `cluster_listener` as it is published in the member record."""

    def close(self) -> None:
        for listener in filter(None, (self.listener, self.cluster_listener)):
            listener.close()
