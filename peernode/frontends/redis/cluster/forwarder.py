"""Sends Redis commands to the primaries of their shards, and collects the replies.

A client has at most one batch in flight for each shard, so its commands on a key run in order even if the primary
changes. A call is sent again only if it is known not to have run.

If this node has no link to a primary, another replica relays the call. Running it at that replica would give the
shard two primaries, and scripts would lose their atomicity.
"""

from collections import deque
from collections.abc import Callable, Mapping
from functools import partial

import msgspec
import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.features.sharding.forwarding.write_positions import WritePositions
from peernode.protocol.keyspaces.placement import ShardId

from ....api.access.forwarding import caller_of
from ....api.api import Api
from ....features.sharding.routing import route, route_remotely
from ....features.sharding.services import UNKNOWN_CALL, UNKNOWN_RESULT, ServiceCall, load_service
from ....features.sharding.shard_api import replica_of
from ....limits import REDIS_BATCH_BYTES, REDIS_PRIMARY_WAIT_S, TRANSACTION_BYTES_MAX
from ..database import to_command_error
from ..resp.encoder import CommandError, error
from ..session import LOGIN_ENDED, RedisSession
from .messages import BatchResult, Call, CommandBatch, RelayedCall, Service

RETRY_DELAY_S = 0.02
"""The interval at which a command asks again whether its shard has an acting primary."""

NO_PRIMARY = (
    "CLUSTERDOWN nothing was done: the primary of the key's shard is busy or still taking over; try again"
)
CALL_TOO_LARGE = (
    f"ERR nothing was done: the request is too large to forward ({TRANSACTION_BYTES_MAX >> 20} MiB); "
    "split it, or connect to the port of --redis-cluster"
)


class Forwarder:
    """Calls services at the primaries of shards. Calls that clients make at the same time share their messages."""

    def __init__(self, api: Api, nursery: trio.Nursery) -> None:
        self._api, self._nursery = api, nursery
        self._outbox: list[Callable[[], None]] = []
        self.primary_wait_s = api.node.config.shard_takeover_s + REDIS_PRIMARY_WAIT_S

    async def call_each[T](
        self,
        service: Service,
        params: Mapping[ShardId, object],
        result_type: type[T],
        *,
        is_write: bool = False,
        is_long_poll: bool = False,
    ) -> dict[ShardId, T | RequestError]:
        """Call a service on one or more shards, and wait for all results. The router bounds the wait."""
        results: dict[ShardId, T | RequestError] = {}
        done = trio.Event()

        def on_result(shard: ShardId, result: object) -> None:
            try:
                results[shard] = (
                    result if isinstance(result, RequestError) else msgspec.convert(result, result_type)
                )
            except msgspec.ValidationError:
                results[shard] = UNKNOWN_RESULT
            if len(results) == len(params):
                done.set()

        def send() -> None:
            shard_map = self._api.node.shards.map
            for shard, request in params.items():
                call, respond = (
                    RelayedCall(service, request, is_write, is_long_poll),
                    partial(on_result, shard),
                )
                if (primary := shard_map.primary(shard)) is None or primary in shard_map.reachable:
                    call_primary(self._api, shard, call, respond)
                else:
                    relayed = ServiceCall("redis.relay", call, is_write, [])
                    route_remotely(self._api, shard, relayed, respond, is_long_poll=is_long_poll)

        if not self._outbox:
            self._nursery.start_soon(self._send_outbox)
        self._outbox.append(send)
        await done.wait()
        return results

    async def _send_outbox(self) -> None:
        outbox, self._outbox = self._outbox, []
        with self._api.runtime.batch:
            for send in outbox:
                send()


def call_primary(api: Api, shard: ShardId, call: RelayedCall, respond: Callable[[object], None]) -> None:
    route(
        api,
        shard,
        call.service,
        call.params,
        respond,
        is_write=call.is_write,
        at_primary=True,
        is_long_poll=call.is_long_poll,
    )


def relay(api: Api, call: RelayedCall, respond: Callable[[object], None]) -> None:
    """Pass another member's call on to the primary of this replica's shard. It is never relayed again."""
    try:
        params: object = msgspec.convert(call.params, load_service(call.service).params)
    except msgspec.ValidationError:
        respond(UNKNOWN_CALL)
    else:
        call_primary(api, replica_of(api).shard, msgspec.structs.replace(call, params=params), respond)


class ShardQueue:
    """The calls to one shard that have no reply yet, and the replies to those before them."""

    def __init__(self) -> None:
        self.calls: deque[Call] = deque()
        self.replies: deque[bytes] = deque()
        self.refusal = ""
        """Why the primary has not run the first call, if that is a condition which it may not decide."""

    def next_batch(self) -> list[Call]:
        """Return as many leading calls as fit into one batch. A call that is too large to forward fails."""
        while self.calls and self.calls[0].size > TRANSACTION_BYTES_MAX:
            self.complete([error(CALL_TOO_LARGE)])
        batch, size = list[Call](), 0
        for call in self.calls:
            if (size := size + call.size) > REDIS_BATCH_BYTES and batch:
                break
            batch.append(call)
        return batch

    def complete(self, replies: list[bytes]) -> None:
        for reply in replies[: len(self.calls)]:
            self.calls.popleft()
            self.replies.append(reply)

    def fail(self, text: str) -> None:
        self.complete([error(text)] * len(self.calls))


class ShardClient:
    """Runs the calls of one Redis client on shards. `written` has the positions of the client's writes."""

    def __init__(self, session: RedisSession, forwarder: Forwarder) -> None:
        self.session, self.forwarder = session, forwarder
        self.written = WritePositions()

    async def run(self, calls: list[tuple[ShardId, Call]], *, is_write: bool) -> list[bytes]:
        """Run calls, in order within each shard, and return their replies. A failure is an error reply."""
        queues = {shard: ShardQueue() for shard in dict(calls)}
        for shard, call in calls:
            queues[shard].calls.append(call)
        received_bytes = 0
        progress_at_s = trio.current_time()
        has_waited = False
        while batches := {shard: batch for shard, queue in queues.items() if (batch := queue.next_batch())}:
            if self.session.has_login_ended:
                failure = LOGIN_ENDED
            elif reason := self.session.context.budget.reply_size_error(received_bytes):
                failure = f"ERR {reason}"
            elif size := await self._run_batches(batches, queues, is_write):
                received_bytes, progress_at_s = received_bytes + size, trio.current_time()
                continue
            elif not has_waited and trio.current_time() < progress_at_s + self.forwarder.primary_wait_s:
                await trio.sleep(RETRY_DELAY_S)
                continue
            elif refused := [queue for queue in queues.values() if queue.calls and queue.refusal]:
                for queue in refused:
                    queue.complete([error(queue.refusal)])
                has_waited = True
                continue
            else:
                failure = NO_PRIMARY
            for queue in queues.values():
                queue.fail(failure)
        return [queues[shard].replies.popleft() for shard, _ in calls]

    async def run_checked(
        self, commands: list[tuple[ShardId, list[bytes]]], *, is_write: bool = False
    ) -> list[bytes]:
        """Run single commands, and return their replies. Raises `CommandError` if any of them fails."""
        replies = await self.run(
            [(shard, Call([arguments])) for shard, arguments in commands], is_write=is_write
        )
        for reply in replies:
            if reply.startswith(b"-"):
                raise CommandError(reply[1:-2].decode(errors="surrogateescape"))
        return replies

    async def _run_batches(
        self, batches: dict[ShardId, list[Call]], queues: dict[ShardId, ShardQueue], is_write: bool
    ) -> int:
        """Send one batch to each shard, and return the total size of the replies."""
        session, caller = self.session, caller_of(self.session.login)
        params = {
            shard: CommandBatch(3 if session.protocol == 3 else 2, calls, session.database_number, caller)
            for shard, calls in batches.items()
        }
        results = await self.forwarder.call_each("redis.run", params, BatchResult, is_write=is_write)
        size = 0
        for shard, result in results.items():
            if isinstance(result, BatchResult):
                queues[shard].complete(result.replies)
                queues[shard].refusal = result.refusal
                size += sum(map(len, result.replies))
                if result.written is not None:
                    self.written.add(shard, result.written)
            elif result.code != "overloaded":
                queues[shard].fail(routing_error(result))
        return size


def routing_error(failure: RequestError) -> str:
    """Return the Redis error for a failed call.

    It is never LOADING, after which clients repeat a whole pipeline, including the commands on other shards.
    """
    text = str(to_command_error(failure)).partition(" ")[2]
    return f"CLUSTERDOWN {text}" if failure.code == "unavailable" else f"ERR {text}"
