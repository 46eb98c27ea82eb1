"""Finds the requests of a Redis client that one member must decide, and refuses them on other replicas of a shard."""

from peernode.protocol.config import ConditionMode

from ....features.conditional_params import mode_of
from ..commands.scripts import BULK_DELETE_SCRIPTS, parse_invocation
from ..conditional import MAY_BE_CONDITIONAL, SCRIPT_COMMANDS, DependencyCheck, is_conditional
from ..database import RedisDatabase
from ..session import Command, RedisSession
from .forwarder import routing_error


def must_be_decided(session: RedisSession, command: Command, arguments: list[bytes]) -> bool:
    """Return whether a validated request is conditional, and would be executed now rather than queued."""
    if command.name == "exec":
        check, queue = DependencyCheck(), session.queue or []
        has_conditions = session.watched or any(check.is_conditional_with(*queued) for queued in queue)
        keys = (queued.keys_in(request) for queued, request in queue)
        has_lock = session.locks and any(map(session.locks.has_lock, keys))
        return bool(
            has_conditions and session.queue is not None and not (session.has_queue_error or has_lock)
        )
    if session.queue is not None or not is_conditional(command, arguments):
        return False
    if session.locks and session.locks.has_lock(command.keys_in(arguments)):
        return False  # the voters of locks decide
    if command.name in SCRIPT_COMMANDS:
        invocation = parse_invocation(session, arguments)
        return invocation.may_write and invocation.script.fingerprint not in BULK_DELETE_SCRIPTS
    return True


def shard_refusal(
    session: RedisSession, database: RedisDatabase, command: Command, arguments: list[bytes]
) -> str:
    """Return the error for a request that the local replica of a shard may not decide, or else an empty string."""
    api = session.context.api
    if command.name not in MAY_BE_CONDITIONAL or database.shard is None:
        return ""
    conditions = api.node.conditions
    refusal = conditions.shard_refusal(database.shard.replica, session.context.now_s)
    if (refusal is None and conditions.is_used) or not must_be_decided(session, command, arguments):
        return ""
    mode = mode_of(api, database.name)
    conditions.is_used |= mode is not ConditionMode.LOCAL
    return routing_error(refusal) if refusal is not None and mode is ConditionMode.STRICT else ""
