"""Authenticates a Redis session, as a user or as `default` with the shared password."""

from hmac import compare_digest

from peernode.protocol.access.rows import DEFAULT_USER
from peernode.protocol.errors import RequestError

from ....api.access.control import ClientOrigin, Login
from ....runtime.connection_limit import host_client, user_client
from ..database import to_command_error
from ..resp.encoder import CommandError, error
from ..session import RedisSession

WRONG_PASSWORD = "WRONGPASS invalid username-password pair or user is disabled."
TOO_MANY_CLIENTS = "ERR max number of clients reached"
NO_PASSWORD = (
    "ERR AUTH <password> called without any password configured for the default user. "
    "Are you sure your configuration is correct?"
)
SESSION_IN_USE = (
    "ERR cannot log in as another user while the connection has subscriptions, client tracking, "
    "watched keys or a transaction; send RESET first"
)


def authenticate(session: RedisSession, user: bytes | None, password: bytes) -> None:
    """Log the session in, or raise `CommandError`. `user` is None if the client has sent only a password."""
    name = (user or b"").decode(errors="replace")
    login = session.frontend.access.authenticate(password, _origin(session), name)
    if isinstance(login, RequestError):
        if session.login is None:
            # Otherwise, a client that pipelines its commands or ignores the error would continue as `default`.
            session.is_authenticated = False
        raise to_command_error(login) if login.code == "unavailable" else CommandError(WRONG_PASSWORD)
    if login is None:
        _check_shared_password(session, user, password)
    if (login.user if login else DEFAULT_USER) != session.user and _is_in_use(session):
        raise CommandError(SESSION_IN_USE)
    if session.slot.log_in(user_client(login.user) if login else host_client(_origin(session).address)):
        raise CommandError(TOO_MANY_CLIENTS)
    _set_login(session, login, is_authenticated=True)


def log_out(session: RedisSession) -> None:
    """Return the session to the rights of a new connection."""
    _set_login(session, None, is_authenticated=session.frontend.is_open)
    if not session.frontend.is_open:
        session.slot.log_out(host_client(_origin(session).address))


def audit_missing_login(session: RedisSession) -> None:
    session.frontend.access.refuse_login(_origin(session), "no_password")


def refuse_http_client(session: RedisSession) -> bytes:
    """Close the connection, so that a web page cannot send inline commands in the body of an HTTP request."""
    access, address = session.frontend.access, _origin(session).address
    access.refusals["redis", "cross_protocol"] += 1
    access.log.audit("audit.denied", frontend="redis", address=address, why="cross_protocol")
    session.connection.close_after_flush()
    return error("ERR this is a Redis port; send HTTP requests to the port of --http")


def _check_shared_password(session: RedisSession, user: bytes | None, password: bytes) -> None:
    expected = session.frontend.password
    is_unexpected = user is None and expected is None
    if is_unexpected or user == b"" or (expected is not None and not compare_digest(expected, password)):
        session.frontend.access.refuse_login(_origin(session), "wrong_password", DEFAULT_USER)
        raise CommandError(NO_PASSWORD if is_unexpected else WRONG_PASSWORD)


def _is_in_use(session: RedisSession) -> bool:
    """Return whether the session has state that was checked against the rights of its current user."""
    is_tracking = session in session.frontend.changes.tracking.clients
    return bool(session.subscriptions or session.watched or session.is_atomic or is_tracking)


def _set_login(session: RedisSession, login: Login | None, *, is_authenticated: bool) -> None:
    _untrack(session)
    session.login = login
    session.is_authenticated = session.connection.parser.is_authenticated = is_authenticated
    if login is not None:
        session.frontend.access.track(login, session.connection.close)
        session.add_cleanup(_untrack)


def _untrack(session: RedisSession) -> None:
    # The session keeps its login, so that work that outlasts the connection does not continue as `default`.
    if session.login is not None:
        session.frontend.access.untrack(session.login)


def _origin(session: RedisSession) -> ClientOrigin:
    """Describe the client without its port, so that the audit log sums up repeated connections."""
    return ClientOrigin("redis", session.address.rpartition(":")[0])
