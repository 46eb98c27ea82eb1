"""Logs a tunnel's connection to a member in as a user."""

from contextlib import suppress

import trio

from ...net.address import STREAM_ERRORS
from ...net.tls_stream import TlsStream
from ..calls.requests import TIMEOUT_S
from ..errors import UNSENT, NoDaemon
from ..transport.login import LOGIN_METHOD, Password, check_login, login_params
from ..transport.rpc import RpcClientState


async def log_in(stream: TlsStream, password: Password) -> None:
    """Log in if there is a password. Raises `PeernodeError`."""
    if (params := login_params(password)) is not None:
        check_login(
            await _call(stream, LOGIN_METHOD, params, "the member did not respond to the tunnel's login")
        )


async def confirm_ticket_login(stream: TlsStream) -> None:
    """Check that the member has logged in the user of the client's ticket. Raises `PeernodeError`."""
    silence = "the member did not accept a user's ticket"
    check_login(await _call(stream, "auth.whoami", {}, silence))


async def _call(stream: TlsStream, method: str, params: dict[str, bytes], silence: str) -> object:
    """Return the result or error of a request. Raises `NoDaemon` with the text `silence` if none arrives."""
    rpc = RpcClientState()
    msgid = rpc.queue(method, params)
    with suppress(*STREAM_ERRORS), trio.move_on_after(TIMEOUT_S):
        await stream.send_all(bytes(rpc.unsent))
        while msgid not in rpc.responses and (chunk := await stream.receive_some()):
            rpc.feed(chunk)
    if msgid not in rpc.responses:
        raise NoDaemon(silence, hint="try again", retryable=True, details={UNSENT: True})
    return rpc.pop_response(msgid)
