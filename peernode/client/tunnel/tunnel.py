"""Forwards each local socket connection to the first cluster member that responds."""

import signal
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgpack
import trio

from ...limits import ACCEPT_RETRY_S
from ...method_table import UNKNOWN_REQUEST_ID
from ...net.lingering_close import lingering_close
from ...net.tunnel_relay import relay
from ...system.unix_listener import open_listener
from ..errors import UNSENT, PeernodeError
from ..transport.login import Password, login_params
from ..transport.rpc import RESPONSE
from .client_certificate import Credential
from .connect import NoMemberReachable, close_on_fork, connect_any_member
from .login import log_in
from .member_addresses import follow_members


async def serve_until_signal(credential: Credential, path: Path, ready: Callable[[], None]) -> None:
    """Run a standalone tunnel at `path` until SIGTERM, or SIGHUP unless that is ignored (`nohup`).

    If PEERNODE_PASSWORD_FILE is set, every forwarded connection is logged in with that password.
    """
    login_params(None)  # report an unusable file at the start
    stop_signals = [
        signum for signum in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(signum) is not signal.SIG_IGN
    ]
    with trio.open_signal_receiver(signal.SIGTERM, *stop_signals) as signals, open_listener(path) as listener:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve, credential, listener, None)
                nursery.start_soon(follow_members, credential)
                ready()
                await anext(signals)
                nursery.cancel_scope.cancel()
        finally:
            path.unlink(missing_ok=True)  # noqa: ASYNC240


async def serve(credential: Credential, listener: socket.socket, password: Password = False) -> None:
    """Accept connections on `listener` and forward each to a member, until cancelled."""
    async with trio.open_nursery() as nursery:
        while True:
            await trio.lowlevel.wait_readable(listener)
            try:
                nursery.start_soon(forward_connection, credential, listener.accept()[0], password)
            except OSError:  # the client has disconnected, or file descriptors ran out
                await trio.sleep(ACCEPT_RETRY_S)


async def forward_connection(
    credential: Credential, accepted: socket.socket, password: Password = False
) -> None:
    """Relay one local connection to a member, or send the client an error if no member is reachable."""
    with trio.socket.from_stdlib_socket(accepted) as local:
        close_on_fork(local)
        try:
            stream = await connect_any_member(credential)
        except NoMemberReachable as failure:
            with suppress(OSError):
                await local.send(unreachable_response(failure))
            return
        except PeernodeError as refusal:
            with suppress(OSError):
                await local.send(error_response(refusal))
            return
        try:
            await log_in(stream, password)
        except PeernodeError as refusal:
            with suppress(OSError):
                await local.send(error_response(refusal))
        else:
            await relay(stream, local)
    await lingering_close(stream, b"")


def error_response(error: PeernodeError) -> bytes:
    """Encode `error` as a connection-level RPC error."""
    fields = {"code": error.code, "message": error.message, "hint": error.hint, "retryable": error.retryable}
    return bytes(msgpack.packb([RESPONSE, UNKNOWN_REQUEST_ID, fields | error.details, None]))


def unreachable_response(failure: NoMemberReachable) -> bytes:
    """Encode `failure` as a connection-level RPC error, in the format that a daemon would send."""
    error = {
        "code": "no_daemon",
        "message": f"cannot reach the cluster: no member answers ({failure})",
        "hint": "check that a member is running at that address and accepts connections from this machine",
        "retryable": True,
        UNSENT: True,
    }
    return bytes(msgpack.packb([RESPONSE, UNKNOWN_REQUEST_ID, error, None]))
