"""Creates and connects the databases and services that all Redis clients share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import trio

from ...api.access.control import ACCESS
from ...net.address import join_address
from .change_feed import ChangeDispatcher
from .config import RedisConfig
from .context import RequestContext
from .database import RedisDatabase
from .lua.script_cache import ScriptCache
from .pubsub_broker import PubSubBroker, Subscriber
from .scan_cursors import ScanCursors
from .set_buffer import SetBuffer
from .tracking import TrackingClient

DATABASE_COUNT = 16


class ServiceClient(Subscriber, TrackingClient, Protocol):
    """A client of both pub/sub and client tracking. Implemented by `RedisSession`."""


class FrontendState:
    """The databases, services and counters that all Redis clients share.

    `sessions` is a live view of the connected clients, by client ID.
    """

    def __init__(
        self,
        config: RedisConfig,
        context: RequestContext,
        sessions: Mapping[int, ServiceClient],
        nursery: trio.Nursery,
    ) -> None:
        self.context = context
        self.password = config.password
        self.is_open = config.password is None and not context.api.node.config.requires_user
        """Whether clients are served without authentication."""
        self.access = ACCESS.get(context.api)
        self.address, self.cluster_address = (
            join_address(*listener.address) if listener else ""
            for listener in (config.listener, config.cluster_listener)
        )
        self.connection_count = self.connections_at_reset = self.requests = 0
        """Counters for INFO: all connections accepted, that count at the last CONFIG RESETSTAT, and the requests
        handled since that reset.
        """
        self.sets = SetBuffer()
        self.cursors = ScanCursors()
        self.rng = context.api.runtime.environment.random()
        self.pubsub = PubSubBroker(context, sessions, nursery)
        self.changes = ChangeDispatcher(context, sessions, self.pubsub)
        self.databases = [
            self.changes.open_database(
                config.databases.get(client_id) or (f"redis/{client_id}" if client_id else "redis")
            )
            for client_id in range(DATABASE_COUNT)
        ]
        self.scripts = ScriptCache(context.budget)

    def has_database(self, number: int) -> bool:
        return 0 <= number < DATABASE_COUNT

    def database(self, number: int) -> RedisDatabase:
        """Return the Redis database with this number.

        Unless configured otherwise, database 0 is the keyspace `redis`, and database n is `redis/n`.
        """
        return self.databases[number]

    def close(self) -> None:
        self.pubsub.close()
        self.changes.close()
        self.scripts.lua.close()
