"""The Redis listener and its poll loop.

Each poll iteration reads from every client that has sent data, executes the requests as one input batch of the
node, and stages their writes as one commit (group commit). Replies that depend on these writes wait until the
commit is durable. A connection's replies are always sent in request order.
"""

import socket
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial

import trio

from peernode.protocol.inputs import WaitUntilDurable, WaitUntilWritable

from ...api.api import Api, FeatureState
from ...features.key_order import KEY_ORDER
from ...features.sharding.shard_api import replica_of
from ...limits import CLIENTS_MAX
from ...log import Log
from ...net.tcp_info import enable_keepalive
from ...runtime.connection_limit import ClientPort, Slot, host_client
from ...system.epoll import READ
from ..poll_loop import PollLoop
from ..tls_socket import TlsSocket
from .access.login import TOO_MANY_CLIENTS
from .cluster.batch_runner import BatchRunner, DecidedBatchRunner
from .cluster.client_maps import GIVEN_MAPS, count_connections
from .cluster.commands import CLUSTER_COMMANDS
from .cluster.forwarder import Forwarder
from .cluster.messages import ClientId, CommandBatch, DecidedBatch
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
        super().__init__(None, api, log)
        self.context = RequestContext(api, log, dict(COMPAT_SETTINGS))
        self.sessions: dict[int, RedisSession] = {}
        self.locks = LockRouter(config.locks) if config.locks else None
        self.state = FrontendState(config, self.context, self.sessions, nursery)
        self.shards = ShardServices(LocalPrimaries(self.state), Forwarder(api, nursery), nursery)
        self._config = config
        self._port = ClientPort(api.shared.connection_limit, "the Redis port", CLIENTS_MAX)
        self._handshake_turn = trio.Lock()

    async def serve(self) -> None:
        writable = trio.Event()
        self.api.dispatch(WaitUntilWritable(lambda _: writable.set()))
        await writable.wait()  # before that, writes would be queued and reads would not see them
        for listener, is_cluster in ((self._config.listener, False), (self._config.cluster_listener, True)):
            for sock in listener.sockets if listener else ():
                self.listen(sock, partial(self.on_accept, is_cluster=is_cluster))
        await super().serve()

    def start_tasks(self, tasks: trio.Nursery) -> None:
        super().start_tasks(tasks)
        if not self.state.is_open:
            tasks.start_soon(self._port.enforce_login_deadline)

    def close(self) -> None:
        for session in list(self.sessions.values()):
            session.connection.close()
        self.shards.primaries.close()
        self.state.close()

    def begin_iteration(self) -> None:
        super().begin_iteration()
        self.context.refresh_view()
        self.context.commit = GroupCommit()

    def has_shareable_writes(self) -> bool:
        return len(self.state.sets) > 0 or bool(KEY_ORDER.get(self.api).undecided)

    def end_iteration(self) -> None:
        self.state.sets.submit()
        if any(connection.needs_commit for connection in self._to_flush):
            self.api.dispatch(WaitUntilDurable(self.context.commit.finish))

    def on_accept(
        self, accepted: socket.socket, address: tuple[str, int], *, is_cluster: bool = False
    ) -> None:
        accepted.setblocking(False)
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        enable_keepalive(accepted, KEEPALIVE_S)
        client = f"{address[0]}:{address[1]}"
        slot = self._port.admit(Slot(host_client(address[0]), (accepted.fileno(),)))
        if self.api.shared.certificate is None:
            self._open_connection(accepted, slot, client, is_cluster, None)
            return
        tls, scope = TlsSocket(accepted, self.api.shared.certificate, self.name, client), trio.CancelScope()

        def abort() -> None:
            scope.cancel()
            slot.release()
            tls.close()  # at once, because many more connections can be accepted before the task runs

        async def shake_hands() -> None:
            is_established = False
            try:
                with scope:
                    is_established = await tls.handshake(self._handshake_turn) and not scope.cancel_called
            finally:
                if not is_established:
                    abort()
            if is_established and (
                connection := self._open_connection(accepted, slot, client, is_cluster, tls)
            ):
                with self.api.runtime.batch:
                    self.begin_iteration()
                    connection.on_ready(READ)
                    self.end_iteration()
                self.flush()

        slot.close = abort
        self._tasks.start_soon(shake_hands)

    def _open_connection(
        self, sock: socket.socket, slot: Slot, address: str, is_cluster: bool, tls: TlsSocket | None
    ) -> RedisConnection | None:
        """Start serving a client. If it need not log in and there is no room, tell it so and close it."""
        if self.state.is_open and slot.log_in(slot.client) is not None:
            slot.release()
            with closing(tls or sock) as transport, suppress(OSError):
                transport.send(bytearray(error(TOO_MANY_CLIENTS)))
            return None
        self.state.connection_count += 1
        open_session = partial(self._open_session, address, is_cluster, slot)
        connection = RedisConnection(sock, self, open_session, self.shards, tls)
        slot.close = connection.close
        return connection

    def _open_session(
        self, address: str, is_cluster: bool, slot: Slot, connection: RedisConnection
    ) -> RedisSession:
        return RedisSession(
            self.state,
            connection,
            self.state.connection_count,
            address,
            sessions=self.sessions,
            commands=CLUSTER_COMMANDS if is_cluster else COMMANDS,
            is_cluster=is_cluster,
            locks=self.locks,
            slot=slot,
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
    find_database = partial(frontend.shards.primaries.database, replica_of(api).shard)
    frontend.resume_later(BatchRunner(frontend, frontend.state, find_database, batch, respond))


def decide_batch(api: Api, batch: DecidedBatch, respond: Callable[[object], None]) -> None:
    """Run the Redis commands that a member has sent to this node as the decider of conditions."""
    frontend = FRONTEND.get(api)
    DecidedBatchRunner(frontend, frontend.state, batch, respond).resume()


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
