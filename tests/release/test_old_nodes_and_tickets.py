"""Nodes before version 0.3 in a cluster whose node tickets are replicated, and whose users have tickets."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import trio

from peernode import NoDaemon, NotAllowed
from peernode.client.tunnel.client_certificate import credential_for_sync
from peernode.client.tunnel.connect import connect_member

from ..e2e.access.tunnels import through, whoami
from ..e2e.access.users import add_user
from ..e2e.harness.daemons import Daemons
from ..e2e.harness.ordering import await_first_syncs
from ..e2e.membership.invitations import invite
from ..waiting import wait_until
from . import SCHEMA_5
from .released import released, released_code

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_released_member_joins_with_a_ticket_but_does_not_redeem_it(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """It does not take the entries for client tickets. Its dials also reveal a second cluster to a current node."""
    new = daemons("new").start()
    ticket, unused = invite(new), invite(new)
    with released(released_code(SCHEMA_5, tmp_path_factory)):
        old = daemons("old").start("--ticket", ticket)
    late = daemons("late")
    late.launch("--ticket", unused, "--seed", old.address)
    assert late.wait() == 7
    assert "has no active ticket" in late.log.read_text()

    new.kill()
    shutil.rmtree(new.directory)
    new.start(listen=new.address)
    wait_until(lambda: "cluster.foreign" in new.log.read_text())


def test_released_member_refuses_a_users_client(
    daemons: Daemons,
    tmp_path_factory: pytest.TempPathFactory,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It accepts neither the ticket nor the certificate, and a client that dials it first moves on."""
    new = daemons("new").start()
    with new.connect() as owner:
        add_user(owner, "app")
        created = owner.call("ticket.create", user="app")
        owner.call("ticket.create", client=True)  # without an active ticket, a member reads no join request
        with released(released_code(SCHEMA_5, tmp_path_factory)):
            old = daemons("old").start("--ticket", invite(new))
        wait_until(lambda: new.state_of("old") == "alive")
        await_first_syncs(new)
        assert old.address not in owner.call("ticket.create", user="app")["addresses"]
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path / "elsewhere"))
    with pytest.raises(NotAllowed, match="the ticket was refused"):
        credential_for_sync(through(created, old))

    credential = credential_for_sync(created["ticket"])
    with pytest.raises(NoDaemon, match="did not accept a user's ticket"):
        trio.run(connect_member, credential, old.address)
    wait_until(lambda: "not_a_member" in old.log.read_text())
    (members,) = tmp_path.glob("elsewhere/.programs/*/members")
    members.write_text(old.address)
    assert whoami(created["ticket"]) == "app"
