"""Sends service calls (sharding/services.py) to the decider, and executes those that the core hands to this node."""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import msgspec
import trio

from peernode.protocol.config import ConditionMode
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.conditions.inputs import (
    ConditionExecuted,
    Decide,
    Decided,
    ExecuteCondition,
    ProposalSettled,
)
from peernode.protocol.features.conditions.messages import Fate
from peernode.protocol.inputs import WaitUntilDurable, WaitUntilWritable
from peernode.protocol.limits import BATCH_BYTES_MAX
from peernode.protocol.wire.fields import Head

from ...api.api import Api
from ...limits import CLIENTS_BATCH_S
from ..key_order import KEY_ORDER
from ..sharding.routing import ROUTER, UNENCODABLE, run_service
from ..sharding.services import ServiceCall, decode_call, decode_result, encode_result

OnDecided = Callable[[object, Head | None], None]
"""Receives the result of a service, its error, or `DecideHere`, and the decider's last write if it has answered."""


class Unfinished(NamedTuple):
    """The response of a service that has used up its time slice. `resume` is called like the service, but later."""

    resume: Callable[[], None]


def start(api: Api) -> None:
    """Execute the requests that the core hands to this node as the decider."""
    Executor(api)


def decide(
    api: Api, call: ServiceCall, keys: list[bytes], mode: ConditionMode, on_decided: OnDecided
) -> None:
    """Have the decider run a service on its root store. This node's plain writes of `keys` wait for the outcome.

    Earlier writes that still wait for the node's start are made first, so that the decider sees them.
    """
    order = KEY_ORDER.get(api)

    def on_outcome(outcome: Outcome) -> None:
        order.end(keys)
        if isinstance(outcome, Decided):
            on_decided(decode_result(outcome.body), outcome.written)
        else:
            on_decided(outcome, None)

    def on_writable(outcome: Outcome) -> None:
        order.starting_count -= 1
        if isinstance(outcome, RequestError):
            on_outcome(outcome)
        else:
            api.dispatch(request)

    try:
        request = Decide(on_outcome, msgspec.msgpack.encode(call), mode, call.is_write)
    except OverflowError, UnicodeError:
        on_decided(UNENCODABLE, None)
        return
    order.begin(keys)
    if order.starting_count or api.node.root_store.queues_writes:
        order.starting_count += 1
        api.dispatch(WaitUntilWritable(on_writable))
    else:
        api.dispatch(request)


class Execution:
    """One request on the decider. It is reported once it has an outcome, and all its steps have been confirmed."""

    def __init__(self, api: Api, request: ExecuteCondition, queue: Callable[[Execution], None]) -> None:
        self._api = api
        self._request = request
        self._queue = queue
        self._resume: Callable[[], None] | None = None
        self._unconfirmed = 0
        self._body: bytes | None = None
        self._is_reported = False

    def step(self) -> None:
        """Start or resume the request. Call this within `Conditions.deciding`."""
        if not self._api.node.conditions.decides_alone:
            self._unconfirmed += 1
            self._api.dispatch(WaitUntilDurable(self._on_confirmed))
        if self._resume is not None:
            self._resume()
        elif isinstance(call := decode_call(self._request.body), RequestError):
            self._respond(call)
        else:
            run_service(self._api, call, self._respond)

    @property
    def has_begun(self) -> bool:
        return self._resume is not None

    def give_up(self) -> None:
        self._report(Fate.UNKNOWN if self.has_begun else Fate.REJECTED)

    def _respond(self, outcome: object) -> None:
        if isinstance(outcome, Unfinished):
            self._resume = outcome.resume
            self._queue(self)
            return
        self._body = encode_result(outcome() if callable(outcome) else outcome)
        if not self._unconfirmed:
            self._report(Fate.DECIDED, self._body)

    def _on_confirmed(self, outcome: Outcome) -> None:
        self._unconfirmed -= 1
        if isinstance(outcome, RequestError):  # even if the commit has failed, the backup has the writes
            self._report(Fate.UNKNOWN)
        elif self._body is not None and not self._unconfirmed:
            self._report(Fate.DECIDED, self._body)

    def _report(self, fate: Fate, body: bytes = b"") -> None:
        if not self._is_reported:
            self._is_reported = True
            executed = ConditionExecuted(self._request.ticket, fate, body)
            ROUTER.get(self._api).in_batch(partial(self._api.dispatch, executed))


class Executor:
    """Runs all requests that wait in one go, so that they share a confirmation. The core bounds their number."""

    def __init__(self, api: Api) -> None:
        self._api = api.shared.root_view()
        self._api.checks_blobs = False
        self._waiting: deque[Execution] = deque()
        self._run_soon = partial(ROUTER.get(api).in_batch, self._run)
        self._is_yielding = False
        api.runtime.subscribe(ExecuteCondition, self._on_request)
        api.runtime.subscribe(ProposalSettled, lambda _: self._run_soon())

    def _on_request(self, request: ExecuteCondition) -> None:
        self._waiting.append(Execution(self._api, request, self._waiting.append))
        self._run_soon()

    def _run(self) -> None:
        runtime, conditions = self._api.runtime, self._api.node.conditions
        waiting = self._waiting
        if not waiting or conditions.awaits_backup or self._is_yielding:
            return
        if not (conditions.may_decide(runtime.batch.now()) and runtime.root_store.may_write_at_once()):
            for _ in range(len(waiting)):
                if (execution := waiting.popleft()).has_begun and conditions.is_decider:
                    waiting.append(execution)
                else:
                    execution.give_up()
            if not waiting:
                return
        until_s = trio.current_time() + CLIENTS_BATCH_S
        with conditions.deciding(runtime.open_turn()):
            for _ in range(len(waiting)):
                waiting.popleft().step()
                if trio.current_time() >= until_s or runtime.root_store.turn_bytes >= BATCH_BYTES_MAX:
                    break
        if waiting:
            self._is_yielding = True
            runtime.start_task(self._continue)

    async def _continue(self) -> None:
        """Run the remaining requests, now that the other clients have had their turn."""
        self._is_yielding = False
        self._run_soon()
