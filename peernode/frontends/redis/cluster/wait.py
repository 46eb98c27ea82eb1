"""WAIT on a sharded database: the lowest number of acknowledgements among the shards that the client has written."""

from collections.abc import Callable
from math import ceil

import trio

from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.sharding.forwarding.write_positions import count_copies
from peernode.protocol.inputs import WaitForReplicas
from peernode.protocol.outcomes import CountResult

from ....api.api import Api
from ....features.sharding.shard_api import replica_of
from ..commands.wait import parse_wait
from ..resp.encoder import number
from .forwarder import ShardClient
from .messages import WAIT_POLL_MS, AckRequest

POLL_PAUSE_S = 0.1


async def wait(client: ShardClient, arguments: list[bytes]) -> bytes:
    """Wait until enough replicas hold the client's writes. An unavailable shard has no acknowledgements."""
    replicas, wait_ms = parse_wait(arguments)
    session, deadline_s = client.session, trio.current_time() + wait_ms / 1000
    while True:
        results: list[int | RequestError] = []
        for positions in client.written.rounds():
            poll_ms = min(max(0, ceil((deadline_s - trio.current_time()) * 1000)), WAIT_POLL_MS)
            requests = {shard: AckRequest(heads, replicas, poll_ms) for shard, heads in positions.items()}
            results += (
                await client.forwarder.call_each("redis.wait", requests, int, is_long_poll=True)
            ).values()
        count = min(result if isinstance(result, int) else 0 for result in results)
        if (
            count >= replicas
            or trio.current_time() >= deadline_s
            or session.client_id not in session.sessions
        ):
            return number(count)
        await trio.sleep_until(min(trio.current_time() + POLL_PAUSE_S, deadline_s))


def count_acks(api: Api, request: AckRequest, respond: Callable[[object], None]) -> None:
    """Respond with the number of replicas that hold a write, not counting the first one."""

    def on_outcome(outcome: Outcome) -> None:
        respond(outcome.number if isinstance(outcome, CountResult) else 0)

    if request.position[0] == api.store.queries.origin:
        api.dispatch(WaitForReplicas(on_outcome, request.replicas, request.wait_ms))
    else:  # the write was made by an earlier primary
        respond(count_copies(replica_of(api), request.position))
