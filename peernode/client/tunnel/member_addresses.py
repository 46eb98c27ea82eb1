"""Keeps a remote client's list of member addresses and revocations current, since any member may be replaced."""

import trio

from peernode.protocol.errors import ProtocolViolation
from peernode.protocol.membership.admission.revocation import Revoked

from ...limits import MEMBERS_RETRY_S
from ...net.address import STREAM_ERRORS
from ...net.tcp_info import while_acknowledged
from ...net.tls_stream import TlsStream
from ...responses import Member
from ..calls import requests
from ..errors import NotAllowed, PeernodeError
from ..transport.login import Password
from ..transport.rpc import RpcClientState
from .client_certificate import Credential
from .connect import NoMemberReachable, connect_any_member
from .login import log_in


async def follow_members(credential: Credential, password: Password = None) -> None:
    """Keep the credential's member addresses current, until cancelled or the client is revoked.

    Returns immediately if the credential is pinned to one member.
    """
    while credential.uses_any_member:
        try:
            stream = await connect_any_member(credential)
        except NotAllowed:
            return
        except NoMemberReachable:
            pass  # the application's own calls report this error
        else:
            with stream.socket:
                async with while_acknowledged(stream.socket):
                    try:
                        await log_in(stream, password)
                        await refresh_addresses(credential, stream)
                    except NotAllowed:
                        return
                    except (PeernodeError, ProtocolViolation, *STREAM_ERRORS):
                        pass
        await trio.sleep(MEMBERS_RETRY_S)


async def refresh_addresses(credential: Credential, stream: TlsStream) -> None:
    """Update the credential now and after each membership change, until `stream` closes."""
    rpc = RpcClientState()
    subscribe = requests.members_subscribe(None)
    list_members = requests.members()
    rpc.discard([rpc.queue(subscribe.method, subscribe.params)])
    has_changed, revocations_msgid = True, 0
    while True:
        if has_changed and rpc.is_idle:
            revocations_msgid = rpc.queue("members.revocations", {"digest": credential.revocations.digest})
            rpc.queue(list_members.method, list_members.params)
            await stream.send_all(bytes(rpc.unsent))
            rpc.unsent.clear()
            has_changed = False
        if not (chunk := await stream.receive_some()):
            return
        has_changed |= bool(rpc.feed(chunk))
        if revocations_msgid in rpc.responses:
            revocations = rpc.pop_response(revocations_msgid)
            if isinstance(revocations, PeernodeError):
                raise revocations
            credential.revocations.add(
                Revoked(revocation["statement"], revocation["signature"]) for revocation in revocations
            )
        for response in map(rpc.pop_response, list(rpc.responses)):
            if isinstance(response, PeernodeError):
                raise response
            credential.update_members(addresses_of(response))


def addresses_of(members: list[Member]) -> list[str]:
    """Return the members' addresses, the likeliest to answer first, without witnesses and departed members."""
    return [
        address
        for member in sorted(members, key=lambda member: (member["behind_nat"], member["state"] != "alive"))
        if member["state"] != "left" and "witness" not in member["roles"]
        for address in (*member["aliases"], member["address"])
    ]
