"""A node joins only through a member that holds its ticket, not through one that was revoked earlier."""

from contextlib import suppress
from pathlib import Path

import pytest
import trio

from peernode.daemon import bootstrap
from peernode.limits import ISSUER_WAIT_S
from peernode.log import Log
from peernode.net.address import join_address
from peernode.net.join import (
    IssuerUnreachable,
    JoinResult,
    RefusedByHolder,
    TicketRefused,
    join,
    serve_joiner,
)
from peernode.net.listener import open_listener
from peernode.net.tls import TlsContexts
from peernode.net.tls_stream import TlsStream
from peernode.protocol.identity.certificates import issue, to_pem
from peernode.protocol.identity.tickets import JoinChallenge, JoinGranted, JoinRequest, Ticket, id_of
from peernode.protocol.types import NodeId
from peernode.protocol.versions import PROTOCOL_MAX, PROTOCOL_MIN
from peernode.runtime.data_dir import DataDir
from peernode.runtime.time_and_random import RealEnvironment

from ...unit.fixtures.messages import ALICE, BOB, BOB_CHAINS, CLUSTER_KEY, key
from .fixed_resolver import FixedResolver

SECRET = b"sixteen  bytes.."


async def join_through_impostor(directory: Path, any_member: bool, reason: str) -> None:
    """Assert that a joiner with Alice's ticket rejects Bob, who listens at its address and offers admission."""
    (directory / "chain.pem").write_bytes(to_pem(BOB.credential))
    (directory / "node.key").write_bytes(key(2).to_pem())
    root = to_pem(BOB.credential[-1:]).decode()
    context = TlsContexts(directory / "chain.pem", directory / "node.key", root).join
    listener = await open_listener("127.0.0.1", 0)
    address = join_address(*listener.getsockname())
    ticket = Ticket(id_of(SECRET, ALICE.node_id), SECRET, CLUSTER_KEY.node_id, (address,))

    async def grant(request: JoinRequest, _: bytes) -> JoinGranted:
        issued = issue(key(2).private, BOB_CHAINS.issuing, NodeId(request.node_id))
        return JoinGranted(issued.chain, issued.issuing, ())

    async def answer() -> None:
        sock, _ = await listener.accept()
        with sock, suppress(trio.BrokenResourceError):
            await sock.recv(1)
            stream = TlsStream(sock, context, server_side=True)
            await stream.do_handshake()
            await serve_joiner(
                stream, JoinChallenge(PROTOCOL_MIN, PROTOCOL_MAX, BOB.credential, bytes(16)), grant
            )

    with listener:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer)
            with pytest.raises(TicketRefused, match=reason):
                await join(ticket, address, key(5), bytes(16), any_member=any_member)


@pytest.mark.parametrize(
    ("any_member", "reason"), [(False, "did not create this ticket"), (True, "does not hold the ticket")]
)
def test_only_a_holder_of_the_ticket_can_admit(tmp_path: Path, any_member: bool, reason: str) -> None:
    """A joiner rejects a member that has neither issued nor received its ticket.

    Otherwise a revoked member that controls the address, or the route to it, could capture new nodes.
    """
    trio.run(join_through_impostor, tmp_path, any_member, reason)


@pytest.mark.trio
async def test_join_tries_every_address_of_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """A joiner tries every address of a seed name, which may cover all members but only one ticket issuer."""
    issuer, joined = "127.0.0.2:7755", JoinResult(BOB_CHAINS, ())

    async def redeem(_: Ticket, address: str, *__: object) -> JoinResult:
        if address != issuer:
            raise TicketRefused(address)
        return joined

    monkeypatch.setattr(bootstrap, "join", redeem)
    trio.socket.set_custom_hostname_resolver(FixedResolver(("127.0.0.1", 7755), ("127.0.0.2", 7755)))
    ticket = Ticket(id_of(SECRET, ALICE.node_id), SECRET, CLUSTER_KEY.node_id, ())
    environment, log = RealEnvironment(), Log("error", lambda: 0)
    assert await bootstrap.join_first(ticket, ("name.invalid:7755",), key(5), environment, log) == (
        issuer,
        joined,
    )


@pytest.mark.trio
async def test_slow_dns_lookup_does_not_delay_other_seeds(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.abc.Clock
) -> None:
    """A hanging DNS lookup for one seed does not delay joining through another seed."""
    joined = JoinResult(BOB_CHAINS, ())

    async def look_up(name: str) -> list[str]:
        await trio.sleep(60 if name == "lost.invalid:7755" else 0)
        return [name]

    async def redeem(*_: object) -> JoinResult:
        return joined

    monkeypatch.setattr(bootstrap, "expand_address", look_up)
    monkeypatch.setattr(bootstrap, "join", redeem)
    ticket = Ticket(id_of(SECRET, ALICE.node_id), SECRET, CLUSTER_KEY.node_id, ())
    names, environment, log = ("lost.invalid:7755", "b:7755"), RealEnvironment(), Log("error", lambda: 0)
    with trio.fail_after(5):
        assert await bootstrap.join_first(ticket, names, key(5), environment, log) == ("b:7755", joined)


@pytest.mark.trio
@pytest.mark.parametrize(("refusal", "waits"), [(TicketRefused, True), (RefusedByHolder, False)])
async def test_wait_for_an_unreachable_issuer_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: trio.abc.Clock,
    tmp_path: Path,
    refusal: type[TicketRefused],
    waits: bool,
) -> None:
    """A joiner gives up at once if a member has judged its ticket, and otherwise after `ISSUER_WAIT_S`."""
    ticket = Ticket(bytes(8), SECRET, CLUSTER_KEY.node_id, ("issuer.invalid:1", "other.invalid:1"))

    async def look_up(name: str) -> list[str]:
        return [name]

    async def redeem(_: Ticket, address: str, *__: object) -> JoinResult:
        raise (IssuerUnreachable if address == ticket.addresses[0] else refusal)(address)

    monkeypatch.setattr(bootstrap, "expand_address", look_up)
    monkeypatch.setattr(bootstrap, "join", redeem)
    environment, log = RealEnvironment(), Log("error", lambda: 0)
    with pytest.raises(bootstrap.JoinRefused, match="refused: other"):
        await bootstrap.join_cluster(DataDir(tmp_path), ticket, ticket.addresses, (), environment, log)
    assert (trio.current_time() >= ISSUER_WAIT_S) == waits
