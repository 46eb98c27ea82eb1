"""Creates and connects the databases and services that all Redis clients share."""

from collections.abc import Mapping
from typing import Protocol

import trio

from ...api.access.control import ACCESS
from ...net.address import join_address
from .change_feed import ChangeDispatcher
from .config import RedisConfig, default_keyspace
from .context import RequestContext
from .database import RedisDatabase
from .lua.script_cache import ScriptCache
from .pubsub_broker import PubSubBroker, Subscriber
from .scan_cursors import ScanCursors
from .set_buffer import SetBuffer
from .tracking import TrackingClient

DATABASE_COUNT = 16


def keyspace_names(overrides: dict[int, str]) -> list[str]:
    """Return the keyspace of each database. By default, database 0 is `redis`, and database n is `redis/n`."""
    return [overrides.get(number) or default_keyspace(number) for number in range(DATABASE_COUNT)]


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
        self.keyspace_overrides = config.databases
        self.databases = [self.changes.open_database(name) for name in keyspace_names(config.databases)]
        self.scripts = ScriptCache(context.budget)

    def has_database(self, number: int) -> bool:
        return 0 <= number < DATABASE_COUNT

    def database(self, number: int) -> RedisDatabase:
        return self.databases[number]

    def databases_with(self, overrides: dict[int, str]) -> list[RedisDatabase]:
        """Return the databases of another member, which may map their numbers to other keyspaces."""
        if overrides == self.keyspace_overrides:
            return self.databases
        own, store = (
            {database.name: database for database in self.databases},
            self.context.api.runtime.root_store,
        )
        return [
            own.get(name) or RedisDatabase(self.context, name, self.changes, store)
            for name in keyspace_names(overrides)
        ]

    def close(self) -> None:
        self.pubsub.close()
        self.changes.close()
        self.scripts.lua.close()
