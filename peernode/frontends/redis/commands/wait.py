"""The WAIT command, which blocks a client until enough other nodes have replicated its writes."""

from peernode.protocol.errors import Outcome
from peernode.protocol.inputs import WaitForReplicas
from peernode.protocol.outcomes import CountResult

from ..interfaces import DeferredReply
from ..resp.encoder import CommandError, number
from ..resp.numbers import parse_int
from ..resp.parser import try_parse_int
from ..session import Command, RedisSession

WAIT_MS_MAX = 24 * 3600 * 1000
"""The longest time that WAIT blocks. It also applies to a timeout of 0, which means forever in Redis."""


def parse_wait(arguments: list[bytes]) -> tuple[int, int]:
    """Return the number of replicas that a WAIT command asks for, and its timeout in milliseconds."""
    replicas, wait_ms = parse_int(arguments[1]), try_parse_int(arguments[2])
    if wait_ms is None:
        raise CommandError("ERR timeout is not an integer or out of range")
    if wait_ms < 0:
        raise CommandError("ERR timeout is negative")
    return replicas, min(wait_ms or WAIT_MS_MAX, WAIT_MS_MAX)


def wait(session: RedisSession, arguments: list[bytes]) -> bytes | DeferredReply:
    replicas, wait_ms = parse_wait(arguments)
    acknowledged = session.context.api.store.queries.count_holders(session.decided)
    if session.is_atomic or acknowledged >= replicas:
        return number(acknowledged)
    deferred = session.defer_reply()

    def on_outcome(outcome: Outcome) -> None:
        deferred.send(number(outcome.number if isinstance(outcome, CountResult) else 0))

    session.context.api.dispatch(WaitForReplicas(on_outcome, replicas, wait_ms, session.decided))
    return deferred


COMMANDS = (Command("wait", 3, wait),)
