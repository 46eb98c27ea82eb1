"""Decides for each request on a sharded database whether it runs here, waits, is redirected or is forwarded."""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

import trio

from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import HASH_SLOTS, ShardId

from ....features.sharding.routing import direct_api, shards_of
from ....features.sharding.shard_store import ShardStore
from ..commands.lock_script_runner import UNSUPPORTED_ON_LOCK
from ..database import RedisDatabase
from ..interfaces import DeferredReply, PipelinedConnection
from ..resp.encoder import CommandError, error
from ..session import Command, RedisSession
from ..topics import CHANNEL, SHARD
from . import fan_out
from .client_maps import ClientMap
from .conditions import shard_refusal
from .forwarder import NO_PRIMARY, RETRY_DELAY_S, Forwarder, ShardClient
from .pipeline import CommandRun
from .primaries import LocalPrimaries
from .scan import ShardScanner
from .slot_keys import SLOT_COMMANDS
from .slots import CROSS_SLOT, check_portable, common_slot
from .topology import check_full_coverage, not_sharded_error, redirection, shards_by_primary
from .wait import wait

Target = RedisDatabase | DeferredReply
"""The database on which a request is to run now, or the reply that the router will send for it."""

DISCARDED = "EXECABORT Transaction discarded because of:"
NUMSUB_KINDS = {"pubsub|numsub": CHANNEL, "pubsub|shardnumsub": SHARD}
KEYLESS_ROUTED_COMMANDS = frozenset(("exec", "wait", "scan", *fan_out.DATABASE_COMMANDS, *SLOT_COMMANDS))


class ShardServices(NamedTuple):
    """The objects that the routers of all clients share."""

    primaries: LocalPrimaries
    forwarder: Forwarder
    nursery: trio.Nursery


class SlotRouter:
    """Routes the requests of one Redis client."""

    def __init__(
        self, session: RedisSession, connection: PipelinedConnection, services: ShardServices
    ) -> None:
        self._session, self._connection = session, connection
        self._primaries, self._nursery = services.primaries, services.nursery
        self._client = ShardClient(session, services.forwarder)
        self._client_map, self._scanner = ClientMap(self._client), ShardScanner(self._client)
        self._shards = session.context.api.node.shards
        self._resolved_for: tuple[int, int] | None = None
        self._resolved: KeyspaceDefinition | None = None
        self._held: list[bytes] | None = None
        """The last request that was held back to be executed again."""
        self._held_until_s = 0.0

    def route(self, command: Command, arguments: list[bytes]) -> Target:
        """Route a validated request. Raises `CommandError` to redirect or reject it."""
        session, keyspace = self._session, self._keyspace()
        if command.name in KEYLESS_ROUTED_COMMANDS:
            return self._route_keyless(keyspace, command, arguments)
        if not session.is_cluster and (keyspace is None or session.queue is not None):
            return session.database
        if command.name in NUMSUB_KINDS and session.is_cluster and keyspace and session.queue is None:
            kind = NUMSUB_KINDS[command.name]
            return self._reply_later(
                partial(self._client_map.count_subscribers, keyspace, kind, arguments[2:])
            )
        keys = command.keys_in(arguments)
        if not keys or command.may_block or (session.locks and session.locks.has_lock(keys)):
            return session.database
        if keyspace is None:
            raise not_sharded_error(session.database.name)
        return self._route_by_keys(keyspace, command, arguments, keys)

    def plain_values(self, keys: list[bytes]) -> Iterable[bytes | None]:
        """Return the values of the leading `keys`, up to the first key that the fast path cannot read here."""
        if (keyspace := self._keyspace()) is not None:
            return self._local_values(keyspace, keys)
        return () if self._session.is_cluster else self._session.database.plain_values(keys)

    def is_unsharded(self) -> bool:
        """Return whether commands on keys run directly on the database that the client has selected."""
        return not self._session.is_cluster and self._keyspace() is None

    def record_write(self, shard: ShardStore) -> None:
        self._client.written.add(shard.replica.shard, (shard.queries.origin, shard.queries.next_seq - 1))

    def _keyspace(self) -> KeyspaceDefinition | None:
        """Return the keyspace of the selected database if it is sharded, otherwise None."""
        session = self._session
        if (current := (session.context.view_number, session.database_number)) != self._resolved_for:
            self._resolved_for, self._resolved = current, self._shards.find(session.database.name)
        return self._resolved

    def _local_values(self, keyspace: KeyspaceDefinition, keys: list[bytes]) -> Iterator[bytes | None]:
        shard_of = placement_of(keyspace).shard_of
        for key in keys:
            database = self._local_database((keyspace.id, shard_of(key)))
            if database is None or not (values := list(database.plain_values([key]))):
                return
            yield values[0]

    def _local_database(self, shard: ShardId) -> RedisDatabase | None:
        session, database = self._session, self._primaries.database(shard)
        if database is None or session.is_cluster:
            return database
        # A new primary may not yet have the writes that this node has forwarded to the previous one.
        return database if direct_api(session.context.api, shard, at_primary=True) else None

    def _route_by_keys(
        self, keyspace: KeyspaceDefinition, command: Command, arguments: list[bytes], keys: list[bytes]
    ) -> Target:
        session = self._session
        if session in session.frontend.changes.tracking.clients:
            session.check_sees_changes("client tracking")
        if (slot := common_slot(keys)) is None:
            if session.is_cluster or command.bypasses_multi:
                raise CommandError(CROSS_SLOT)
            return self._forward(keyspace, command, arguments, keys)
        shard = keyspace.id, slot * placement_of(keyspace).shards // HASH_SLOTS
        database = self._local_database(shard)
        if database is None and session.is_cluster:
            return self._hold_or_redirect(shard, slot, arguments)
        if command.name == "watch" and session.queue is None:
            return self._reply_later(partial(fan_out.watch, self._client, shard, keys))
        if database is None:
            return self._forward(keyspace, command, arguments, keys)
        if refusal := shard_refusal(session, database, command, arguments):
            return self._hold(arguments, refusal)
        if command.name == "exec":
            session.watched = {(database, key): version for (_, key), version in session.watched.items()}
        return database

    def _forward(
        self, keyspace: KeyspaceDefinition, command: Command, arguments: list[bytes], keys: list[bytes]
    ) -> DeferredReply:
        run = CommandRun(self._client, keyspace)
        if command.name == "exec":
            run.add_transaction(keys[0])
        else:
            run.add(command, arguments, keys)
        if self._session.replies_to_skip <= 0:
            run.extend_from(self._connection)
        return self._reply_later(run.run)

    def _hold_or_redirect(self, shard: ShardId, slot: int, arguments: list[bytes]) -> DeferredReply:
        """Hold a request back while this node takes a shard over or gives it up, or else redirect the client."""
        shard_map = self._shards.map
        if shard_map.primary(shard) != shard_map.me and not self._primaries.has_just_resigned(shard):
            raise redirection(self._session.context.api, shard, slot)
        return self._hold(arguments, NO_PRIMARY)

    def _hold(self, arguments: list[bytes], failure: str) -> DeferredReply:
        """Have a request executed again shortly. Raises `failure` once it has waited for too long."""
        now_s = trio.current_time()
        if arguments is not self._held:
            self._held, self._held_until_s = arguments, now_s + self._client.forwarder.primary_wait_s
        elif now_s >= self._held_until_s:
            raise CommandError(failure)
        self._nursery.start_soon(self._wake_later)
        return self._connection.suspend(arguments)

    async def _wake_later(self) -> None:
        await trio.sleep(RETRY_DELAY_S)
        self._connection.wake()

    def _route_keyless(
        self, keyspace: KeyspaceDefinition | None, command: Command, arguments: list[bytes]
    ) -> Target:
        session, client = self._session, self._client
        if command.name == "exec":
            return self._route_transaction(keyspace, command, arguments)
        if keyspace is None and session.is_cluster:
            raise not_sharded_error(session.database.name)
        if session.queue is not None:
            return session.database
        if command.name == "flushall" and not session.is_cluster:
            is_due = arguments is not self._held and all(
                database.is_flushable for database in session.frontend.databases
            )
            return (
                self._reply_later(partial(self._flush_sharded, arguments, session.replies_to_skip))
                if is_due
                else session.database
            )
        if command.name == "wait":
            client.written.keep_keyspaces(self._shards.definitions)
            return (
                self._reply_later(partial(wait, client, arguments))
                if keyspace and client.written.rounds()
                else session.database
            )
        if keyspace is None:
            return session.database
        if command.name in SLOT_COMMANDS:
            return self._reply_later(partial(SLOT_COMMANDS[command.name], client, keyspace, arguments))
        return self._reply_later(partial(self._run_on_database, keyspace, command, arguments))

    async def _run_on_database(
        self, keyspace: KeyspaceDefinition, command: Command, arguments: list[bytes]
    ) -> bytes:
        """Run a command on all shards, or on the cluster port, on those that this member answers for."""
        own = shards_of(keyspace)
        shard_map = self._shards.map
        is_cluster = self._session.is_cluster
        if is_cluster:
            check_full_coverage(self._session.context.api, keyspace)
            own = [own[number] for number in shards_by_primary(shard_map, keyspace)[shard_map.me]]

        async def extend() -> list[ShardId]:
            if not is_cluster or command.name == "randomkey":
                return own
            return await self._client_map.shards(keyspace, may_overlap=command.writes)

        if command.name == "scan":
            return await self._scanner.scan(keyspace, own, extend, arguments)
        return await fan_out.DATABASE_COMMANDS[command.name](self._client, await extend(), arguments)

    def _route_transaction(
        self, keyspace: KeyspaceDefinition | None, command: Command, arguments: list[bytes]
    ) -> Target:
        session = self._session
        if session.queue is None or session.has_queue_error:
            return session.database
        if any(
            (keyspace or database.is_sharded) and database.name != session.database.name
            for database, _ in session.watched
        ):
            raise CommandError(f"{DISCARDED} it uses a sharded database and another one; use only one")
        if keyspace is None:
            return session.database
        keys = [key for queued, request in session.queue for key in queued.keys_in(request)]
        if not (keys := keys + [key for _, key in session.watched]):
            return session.database
        for queued, _ in session.queue:
            check_portable(queued, DISCARDED)
        if session.locks and session.locks.has_lock(keys):
            raise CommandError(UNSUPPORTED_ON_LOCK)
        return self._route_by_keys(keyspace, command, arguments, keys)

    async def _flush_sharded(self, arguments: list[bytes], replies_to_skip: int) -> bytes:
        """Flush the sharded databases, and then have FLUSHALL executed again for the others."""
        for database in self._session.frontend.databases:
            if (keyspace := self._shards.find(database.name)) is not None:
                await fan_out.flush(self._client, shards_of(keyspace), arguments)
        self._held, self._session.replies_to_skip = arguments, replies_to_skip
        self._connection.unread(arguments)
        return b""

    def _reply_later(self, work: Callable[[], Awaitable[bytes]]) -> DeferredReply:
        async def reply() -> None:
            try:
                deferred.send(await work())
            except CommandError as failure:
                deferred.send(error(str(failure)))

        deferred = self._session.defer_reply()
        self._nursery.start_soon(reply)
        return deferred
