"""A session token stays short however often the replicas of its shards restart, on whole daemons in virtual time."""

import pytest
import trio

from peernode.api.session_tokens import decode_session_token
from peernode.api.subscriptions import NotificationSink
from peernode.client.session_token import merge_tokens
from peernode.features.sharding import routing, token_pruning
from peernode.frontends.dispatch import METHODS
from peernode.frontends.params import parse_params
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import CreateKeyspace
from peernode.protocol.keyspaces.placement import Placement
from peernode.protocol.replica.messages import as_vector
from peernode.protocol.tokens.session import heads_of_shard, unscope_heads

from ...root_api import root_api
from .idle_clusters import ask
from .network import HOST
from .profiled_clusters import start_cluster
from .simulation import Host, simulate

PLACEMENT = Placement(2, 2)
KEYS = list({PLACEMENT.shard_of(b"%d" % it): b"%d" % it for it in range(100)}.values())
RESTARTS = 6
SHARD_HEADS_MAX = 8
"""Two issuers, two writers, two closed writers, and two concurrent checkpoints."""


class Frontends:
    """Starts the client API of each run of a daemon, and calls its methods."""

    def __init__(self) -> None:
        self._apis = {}

    def api_of(self, host: Host):
        HOST.set(host.ip)
        if host.runtime not in self._apis:
            self._apis[host.runtime] = api = root_api(host.runtime)
            routing.start(api)
            token_pruning.start(api)
        return self._apis[host.runtime]

    async def token(self, host: Host, name: str, **params: object) -> str:
        """Return the token of the response, which may be the error `not_found`."""
        send, receive = trio.open_memory_channel[object](1)
        method, sink = METHODS[name], NotificationSink(lambda *_: None)
        method.call(self.api_of(host), parse_params(method.params, params), send.send_nowait, sink)
        response = await receive.receive()
        response = response() if callable(response) else response
        if isinstance(response, RequestError):
            assert response.code == "not_found", response
            response = dict(response.details)
        return response["token"]


async def reads_absent_keys(frontends: Frontends, host: Host, token: str) -> str:
    for key in KEYS:
        token = await frontends.token(host, "kv.get", keyspace="big", key=b"{%b}absent" % key, after=token)
    return token


async def reads_concurrently(frontends: Frontends, host: Host, token: str) -> str:
    return merge_tokens(
        [await frontends.token(host, "kv.get", keyspace="big", key=key, after=token) for key in KEYS]
    )


async def only_asks_for_tokens(frontends: Frontends, host: Host, token: str) -> str:
    return await frontends.token(host, "kv.token", after=token)


SESSIONS = (reads_absent_keys, reads_concurrently, only_asks_for_tokens)


def writes_in(host: Host, token: str) -> dict[tuple, int]:
    """Return the head of each shard and writer for which a token waits, including those inside its checkpoints."""
    heads, writes = decode_session_token(token).shards if token else [], {}
    for shard, replica in host.runtime.node.shards.replicas.items():
        versions = replica.components.replica.versions
        part = unscope_heads(heads_of_shard(shard, heads), [node for node, _ in versions.vector])
        writes |= {(shard, it): head for it, head in versions.checkpoints.expand(as_vector(part)).items()}
    return writes


@pytest.mark.long
@pytest.mark.parametrize("has_replicas", [True, False])
def test_token_does_not_grow_with_restarts(tmp_path, has_replicas) -> None:
    """Sessions that join their token with each response keep few heads, and lose no write, also at a forwarder."""

    async def scenario(simulation) -> None:
        hosts, frontends = await start_cluster(simulation, "lan lan"), Frontends()
        await ask(hosts[0], lambda ref: CreateKeyspace(ref, "big", "lww", placement=PLACEMENT))
        await trio.sleep(2)
        server = hosts[0]
        if not has_replicas:
            server = simulation.host("forwarder")
            server.tags = {"weight": "0"}
            await server.start(await hosts[0].ticket(uses=1))
        tokens = dict.fromkeys(SESSIONS, "")
        for restart in range(RESTARTS):
            await hosts[restart % 2].stop()
            await hosts[restart % 2].start()
            for host in hosts:
                frontends.api_of(host)
            await trio.sleep(1)
            for host in (*hosts, server):
                for key in KEYS:
                    await frontends.token(host, "kv.put", keyspace="big", key=key, value=b"%d" % restart)
            await trio.sleep(7)
            for session in 3 * SESSIONS:
                sent, tokens[session] = tokens[session], await session(frontends, server, tokens[session])
                covered = writes_in(hosts[0], tokens[session])
                assert all(covered.get(it, 0) >= head for it, head in writes_in(hosts[0], sent).items())
                await trio.sleep(0.05)
        assert bool(server.runtime.node.shards.replicas) == has_replicas
        counts = {session.__name__: len(decode_session_token(it).shards) for session, it in tokens.items()}
        assert max(counts.values()) <= SHARD_HEADS_MAX * PLACEMENT.shards, counts

    simulate(1, tmp_path, scenario)
