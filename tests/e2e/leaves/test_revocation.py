"""Tests of leaves that lose their access, and of leaves and remote clients whose member is revoked."""

from pathlib import Path

import pytest
import trio

import peernode
from peernode.client.tunnel.client_certificate import Credential, credential_for_sync, read_ticket
from peernode.client.tunnel.connect import connect_member
from peernode.protocol.errors import ProtocolViolation
from peernode.protocol.identity.certificates import to_pem
from peernode.protocol.identity.keys import Ed25519Keys, NodeKey
from peernode.runtime.data_dir import DataDir

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import add_leaf, await_uplink, invite_leaf, start_leaf, uplink_events
from ..harness.ordering import await_in_sync
from ..membership.closed_links import close_reason


def await_reason(leaf: Daemon, reason: str) -> None:
    wait_until(lambda: any(reason in line for line in uplink_events(leaf)), what=reason)


@pytest.mark.parametrize("way", ["user remove", pytest.param("revoke", marks=pytest.mark.long)])
def test_losing_access_closes_the_link(daemons: Daemons, way: str) -> None:
    """The leaf is refused from then on, and keeps running. The audit log has its login."""
    hub = daemons("hub").start()
    leaf = add_leaf(daemons, hub, "shop", "read default")
    with hub.connect() as owner:
        (client,) = (it["id"] for it in owner.call("user.list")[0]["credentials"] if it["kind"] == "client")
    done = daemons.command(*way.split(), client if way == "revoke" else "shop", "--node", "hub")
    assert done.returncode == 0, done.stderr
    await_reason(leaf, "revoked permanently" if way == "revoke" else "was removed")
    leaf.kill()
    await_reason(start_leaf(leaf), "revoked")
    log = hub.log.read_text()
    assert log.count(" leaf.connected ") == log.count(" leaf.disconnected ") == 1
    assert any("audit.login " in line and "frontend=leaf" in line for line in log.splitlines())


def test_a_stolen_and_revoked_member_is_refused(
    daemons: Daemons, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leaf and a remote client refuse it after their restarts, although it is the only member that answers."""
    hub, stolen = daemons.start(("hub", "stolen"))
    leaf = add_leaf(daemons, hub, "shop", "read default")
    ticket = invite_leaf(hub, "app")
    wait_until(lambda: stolen.address in next(leaf.directory.glob("uplink/*/members")).read_text())
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path / "elsewhere"))
    stolen.kill()
    with peernode.connect_sync(ticket=ticket) as remote:
        remote.members()
        daemons.command("revoke", "stolen", "--node", "hub")
        wait_until(lambda: list(tmp_path.glob("elsewhere/.programs/revoked-*/[!.]*")))
    wait_until(lambda: list(leaf.directory.glob("uplink/revoked-*/[!.]*")))
    hub.kill()
    leaf.kill()
    stolen.start()
    await_reason(start_leaf(leaf, "--seed", stolen.address), "this member was revoked")
    with pytest.raises(ProtocolViolation, match="this member was revoked"):
        trio.run(connect_member, credential_for_sync(ticket), stolen.address)
    hub.start()
    await_uplink(leaf)
    assert "leaf.connected" not in stolen.log.read_text().rpartition("daemon.started")[2]


@pytest.mark.long
def test_revoking_a_member_keeps_its_leaves_and_the_clients_of_users(
    daemons: Daemons, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client without a user is locked out, and so is every other certificate that the revoked key signs."""
    hub, lost = daemons.start(("hub", "lost"))
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path / "elsewhere"))
    add_leaf(daemons, hub, "north")
    leaf = add_leaf(daemons, lost, "south", "write default")
    credential_for_sync(app_ticket := invite_leaf(lost, "app", "read default"))
    with lost.connect() as owner:
        credential_for_sync(open_ticket := owner.call("ticket.create", client=True)["ticket"])
    wait_until(lambda: hub.address in next(leaf.directory.glob("uplink/*/members")).read_text())
    await_in_sync(hub)
    lost.kill()
    done = daemons.command("revoke", "lost", "--node", "hub")
    assert "keep their access: app, south;" in done.stderr and "locked out" not in done.stderr
    for daemon in (hub, leaf):
        daemon.kill()
    hub.start()
    with start_leaf(leaf, "--seed", hub.address).connect() as site, hub.connect() as owner:
        site.put("sale", "1")
        wait_until(lambda: owner.get("sale"))
    with peernode.connect_sync(ticket=app_ticket) as app:
        assert app.get("sale")
    assert "admitted by lost" in refusal_of(credential_for_sync(open_ticket), hub)

    directory = DataDir(lost.directory)
    issuer = Ed25519Keys(directory.node_key(b""), directory.chains())
    directory.close()
    ticket_id = read_ticket(app_ticket).ticket_id
    files = tmp_path / "elsewhere" / ".programs" / ticket_id.hex()
    kept, new = NodeKey.from_pem((files / "key.pem").read_bytes()), NodeKey.from_seed(bytes(32))
    for key, ticket in ((kept, None), (new, ticket_id)):
        (files / "key.pem").write_bytes(key.to_pem())
        (files / "chain.pem").write_bytes(to_pem(issuer.issue_client(key.node_id, ticket)))
        assert "admitted by lost" in refusal_of(Credential(files, ()), hub)
    promoted = DataDir(tmp_path / "promoted")
    promoted.save_membership(issuer.issue(promoted.node_key(kept.private.private_bytes_raw()).node_id))
    promoted.close()
    assert close_reason(tmp_path / "promoted", hub)[1] == "admitted by lost, which was revoked"


def refusal_of(credential: Credential, member: Daemon) -> str:
    """Connect as a remote client that sends nothing, and return what the member answers."""

    async def connect() -> bytes:
        credential.has_user = False
        stream = await connect_member(credential, member.address)
        with stream.socket, trio.fail_after(DEADLINE_S):
            return bytes(await stream.receive_some())

    return trio.run(connect).decode(errors="replace")


@pytest.mark.long
def test_revoking_with_invited_names_the_leaves_that_it_locks_out(daemons: Daemons) -> None:
    """The leaf of another member is not named."""
    hub, stolen = daemons.start(("hub", "stolen"))
    add_leaf(daemons, hub, "north", options=("--seed", hub.address))
    with hub.connect() as owner:
        locked_out = add_leaf(daemons, stolen, "south", options=("--seed", stolen.address))
        wait_until(lambda: len(owner.call("leaf.list")["items"]) == 2)
    stolen.kill()
    done = daemons.command("revoke", "stolen", "--with-invited", "--node", "hub")
    assert "are locked out: south;" in done.stderr
    await_reason(locked_out, "revoked")
