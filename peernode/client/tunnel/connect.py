"""Opens a TLS connection to whichever cluster member responds first."""

import os
from weakref import WeakKeyDictionary

import trio

from peernode.protocol.errors import ProtocolViolation

from ...limits import NEXT_MEMBER_S, REACH_S
from ...net.address import STREAM_ERRORS, DialError, connect
from ...net.tls import peer_of
from ...net.tls_stream import TlsStream
from ..errors import NotAllowed, PeernodeError
from ..transport.fork_safety import Inode, inode_of
from .client_certificate import Credential
from .login import confirm_ticket_login


class NoMemberReachable(Exception):
    """No member could be reached. The message lists the failure for each address."""


def close_on_fork(sock: trio.socket.SocketType) -> None:
    """Make forked children release `sock`, so that the remote end notices when the parent exits."""
    CLOSE_ON_FORK[sock] = inode_of(sock.fileno())


def release_inherited_sockets() -> None:
    """Close the tunnel's sockets in a forked child, where trio is not running, unless the application already has."""
    for sock, inode in CLOSE_ON_FORK.items():
        fd = sock.detach()
        if inode is not None and inode_of(fd) == inode:
            os.close(fd)
    CLOSE_ON_FORK.clear()


CLOSE_ON_FORK: WeakKeyDictionary[trio.socket.SocketType, Inode | None] = WeakKeyDictionary()
os.register_at_fork(after_in_child=release_inherited_sockets)


async def connect_any_member(credential: Credential) -> TlsStream:
    """Return a TLS stream to the first member that responds. Raises `NoMemberReachable`.

    Dials are staggered and run concurrently, as in Happy Eyeballs (RFC 8305). The winning address is tried first
    next time. A user's client skips members that cannot log it in, and raises `NotAllowed` if it was revoked.
    """
    connections: list[tuple[str, TlsStream]] = []
    refusals: list[NotAllowed] = []
    failures = dict.fromkeys(credential.addresses, "no answer")
    deadline_s = trio.current_time() + REACH_S

    async def attempt(address: str, has_failed: trio.Event) -> None:
        try:
            with trio.move_on_at(deadline_s) as scope:
                connections.append((address, await connect_member(credential, address, scope)))
                nursery.cancel_scope.cancel()
        except NotAllowed as refusal:
            refusals.append(refusal)
            nursery.cancel_scope.cancel()
        except (DialError, OSError, PeernodeError, ProtocolViolation, *STREAM_ERRORS) as error:
            failures[address] = str(error.__cause__ or error)
            has_failed.set()

    try:
        async with trio.open_nursery() as nursery:
            for address in credential.addresses:
                nursery.start_soon(attempt, address, has_failed := trio.Event())
                with trio.move_on_at(min(deadline_s, trio.current_time() + NEXT_MEMBER_S)):
                    await has_failed.wait()
    except BaseException:
        for _, stream in connections:
            stream.socket.close()
        raise
    if refusals and not connections:
        raise refusals[0]
    if not connections:
        raise NoMemberReachable("; ".join(f"{address}: {reason}" for address, reason in failures.items()))
    (address, stream), *others = connections
    for _, other in others:
        other.socket.close()
    credential.prefer(address)
    return stream


async def connect_member(
    credential: Credential, address: str, scope: trio.CancelScope | None = None
) -> TlsStream:
    """Open a TLS stream to `address`, and verify that the peer belongs to the credential's cluster.

    The deadline of `scope` is extended by the wait for a name server.
    """
    sock = await connect(address, REACH_S, close_on_fork, extends=scope)
    try:
        stream = TlsStream(sock, credential.context)
        await stream.do_handshake()
        credential.revocations.admit(stream, peer_of(stream, credential.cluster))
        if credential.has_user:
            await confirm_ticket_login(stream)
    except BaseException:
        sock.close()
        raise
    return stream
