"""The Redis listener and its poll loop.

Each poll iteration reads from every client that has sent data, executes the requests as one input batch of the
node, and stages their writes as one commit (group commit). Replies that depend on these writes wait until the
commit is durable. A connection's replies are always sent in request order.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from peernode.protocol.inputs import WaitUntilDurable, WaitUntilWritable

from ...api.api import Api, FeatureState
from ...log import Log
from ...net.tcp_info import enable_keepalive
from ..poll_loop import PollLoop, ReadyCallback
from ..tls_handshakes import TlsHandshakes
from ..tls_socket import TlsSocket
from .cluster.batch_runner import BatchRunner
from .cluster.client_maps import GIVEN_MAPS, count_connections
from .cluster.commands import CLUSTER_COMMANDS
from .cluster.forwarder import Forwarder
from .cluster.messages import ClientId, CommandBatch
from .cluster.primaries import LocalPrimaries
from .cluster.router import ShardServices
from .commands.info import COMPAT_SETTINGS
from .commands.locks import LockRouter
from .commands.table import COMMANDS
from .config import RedisConfig
from .connection import RedisConnection
from .context import GroupCommit, RequestContext
from .interfaces import PolledClient
from .resp.encoder import error
from .session import RedisSession
from .shared_services import FrontendState

KEEPALIVE_S = 60
"""The TCP keepalive interval.

With Linux's nine probes, a client whose machine has died is disconnected after ten minutes, as in Redis.
"""


class RedisFrontend(PollLoop[PolledClient]):
    """Accepts Redis clients, and holds the state that they share."""

    name = "redis"

    def __init__(self, config: RedisConfig, api: Api, log: Log, nursery: trio.Nursery) -> None:
        super().__init__(config.listener, api, log)
        self.context = RequestContext(api, log, dict(COMPAT_SETTINGS))
        self.sessions: dict[int, RedisSession] = {}
        self.locks = LockRouter(self.context, config.locks) if config.locks else None
        self.state = FrontendState(config, self.context, self.sessions, self.locks, nursery)
        self.shards = ShardServices(LocalPrimaries(self.state), Forwarder(api, nursery), nursery)
        self._cluster_listener = config.cluster_listener
        self._handshakes = TlsHandshakes(self.watch)

    async def serve(self) -> None:
        if (reason := self.state.scripts.no_lua_reason) is not None:
            self.log.warning("redis.no_scripts", why=reason)
        writable = trio.Event()
        self.api.dispatch(WaitUntilWritable(lambda _: writable.set()))
        await writable.wait()  # before that, writes would be queued and reads would not see them
        if self._cluster_listener is not None:
            self.listen(self._cluster_listener, partial(self.on_accept, is_cluster=True))
        await super().serve()

    def start_tasks(self, tasks: trio.Nursery) -> None:
        super().start_tasks(tasks)
        if self.api.shared.certificate is not None:
            tasks.start_soon(self._handshakes.enforce_deadlines)

    def close(self) -> None:
        self._handshakes.close()
        for session in list(self.sessions.values()):
            session.connection.close()
        self.shards.primaries.close()
        self.state.close()

    def begin_iteration(self) -> None:
        super().begin_iteration()
        self.context.refresh_view()
        self.context.commit = GroupCommit()

    def has_buffered_writes(self) -> bool:
        return len(self.state.sets) > 0

    def end_iteration(self) -> None:
        self.state.sets.submit()
        if any(connection.needs_commit for connection in self._to_flush):
            self.api.dispatch(WaitUntilDurable(self.context.commit.finish))

    def on_accept(
        self, accepted: socket.socket, address: tuple[str, int], *, is_cluster: bool = False
    ) -> None:
        accepted.setblocking(False)
        if self.api.shared.connection_limit.rejection_reason(
            accepted, len(self.sessions) + len(self._handshakes)
        ):
            with accepted:
                if not self._handshakes:
                    self._reject(accepted)
                    return
                self._handshakes.evict_one()
                accepted = accepted.dup()  # takes the freed file descriptor instead of a reserved one
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        enable_keepalive(accepted, KEEPALIVE_S)
        client = f"{address[0]}:{address[1]}"
        if self.api.shared.certificate is None:
            self._open_connection(accepted, client, is_cluster, None)
        else:
            tls = TlsSocket(accepted, self.api.shared.certificate, self.name, client)
            self._handshakes.start(tls, partial(self._open_connection, accepted, client, is_cluster, tls))

    def _reject(self, accepted: socket.socket) -> None:
        """Tell a client that there are too many, unless that would take a TLS handshake."""
        if self.api.shared.certificate is None:
            with suppress(OSError):
                accepted.send(error("ERR max number of clients reached"))

    def _open_connection(
        self, sock: socket.socket, address: str, is_cluster: bool, tls: TlsSocket | None
    ) -> ReadyCallback:
        self.state.connection_count += 1
        open_session = partial(self._open_session, address, is_cluster)
        return RedisConnection(sock, self, open_session, self.shards, tls).on_ready

    def _open_session(self, address: str, is_cluster: bool, connection: RedisConnection) -> RedisSession:
        return RedisSession(
            self.state,
            connection,
            self.state.connection_count,
            address,
            sessions=self.sessions,
            commands=CLUSTER_COMMANDS if is_cluster else COMMANDS,
            is_cluster=is_cluster,
            locks=self.locks,
        )


def start_without_ports(api: Api) -> RedisFrontend:
    """Start a frontend that only runs forwarded commands, on a node that has no Redis port."""
    frontend = RedisFrontend(RedisConfig(), api, api.runtime.log, api.runtime.nursery)
    api.runtime.nursery.start_soon(frontend.serve)
    return frontend


FRONTEND = FeatureState(start_without_ports)


def serve_batch(api: Api, batch: CommandBatch, respond: Callable[[object], None]) -> None:
    """Run the Redis commands that a member has routed to this node as the primary of a shard."""
    frontend = FRONTEND.get(api)
    frontend.resume_later(
        BatchRunner(frontend, frontend.shards.primaries, api.store.replica.shard, batch, respond)
    )


def report_client(api: Api, client: ClientId, respond: Callable[[object], None]) -> None:
    """Respond with the `ClientReport` of this node."""
    frontend, now_s = FRONTEND.get(api), trio.current_time()
    primaries = frontend.shards.primaries
    read = GIVEN_MAPS.get(api).last_read(client)
    respond(
        (
            count_connections(frontend.sessions, client),
            read,
            now_s - primaries.started_at_s,
            now_s - primaries.no_master_until_s,
        )
    )


async def serve(config: RedisConfig, api: Api, log: Log) -> None:
    """Accept and serve clients until cancelled."""
    async with trio.open_nursery() as nursery:
        frontend = api.shared.feature_states[FRONTEND] = RedisFrontend(config, api, log, nursery)
        await frontend.serve()
