"""MULTI, EXEC and WATCH. The commands of a transaction run without interruption, and are stored in one commit.

A transaction is atomic on this node only. Other nodes receive its writes by replication, and may have written the
same keys concurrently. WATCH also detects changes that have arrived from other nodes.
"""

from functools import partial

from ..request_budget import RequestStopped
from ..resp.encoder import OK, CommandError, array
from ..session import ALL_KEYS, Command, RedisSession


def multi(session: RedisSession, _: list[bytes]) -> bytes:
    if session.queue is not None:
        raise CommandError("ERR MULTI calls can not be nested")
    session.queue = []
    return OK


def discard(session: RedisSession, _: list[bytes]) -> bytes:
    if session.queue is None:
        raise CommandError("ERR DISCARD without MULTI")
    session.leave_transaction()
    return OK


def execute(session: RedisSession, _: list[bytes]) -> bytes:
    queue, has_queue_error = session.queue, session.has_queue_error
    if queue is None:
        raise CommandError("ERR EXEC without MULTI")
    watched = list(session.watched.items())
    session.leave_transaction()
    if has_queue_error:
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    if any(database.version(key) != before for (database, key), before in watched):
        return session.null_array
    protocol, database = session.protocol, session.database_number
    session.is_atomic = True
    try:
        return session.context.budget.run_limited(partial(run_queued, session, queue), writes=True)
    except RequestStopped as stopped:
        session.protocol = protocol
        session.select(database)
        raise CommandError(f"EXECABORT Transaction discarded because of: {stopped}") from None
    finally:
        session.is_atomic = False


def run_queued(session: RedisSession, queue: list[tuple[Command, list[bytes]]]) -> bytes:
    """Run a transaction's commands and return the EXEC reply. Raises `RequestStopped` if over a limit."""
    budget = session.context.budget
    replies = []
    size = 0
    for command, arguments in queue:
        budget.checkpoint()
        reply = session.run(command, arguments)
        assert isinstance(reply, bytes), "nothing waits where it is atomic"
        if reason := budget.reply_size_error(size := size + len(reply)):
            raise RequestStopped(reason)
        replies.append(reply)
    return array(replies)


def watch(session: RedisSession, arguments: list[bytes]) -> bytes:
    if session.queue is not None:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    for key in arguments[1:]:
        watched_key = (session.database, key)
        if watched_key not in session.watched:
            session.reserve([key])
            session.watched[watched_key] = session.database.version(key)
    return OK


def unwatch(session: RedisSession, _: list[bytes]) -> bytes:
    session.leave_transaction()
    return OK


COMMANDS = (
    Command("multi", 1, multi, bypasses_multi=True),
    Command("exec", 1, execute, bypasses_multi=True, indexed=ALL_KEYS),
    Command("discard", 1, discard, bypasses_multi=True),
    Command("watch", -2, watch, (1, -1, 1), bypasses_multi=True),
    Command("unwatch", 1, unwatch),
)
