"""The manual's procedure for a stolen machine, run as written while the thief uses that machine."""

import re
import shutil
from contextlib import ExitStack
from pathlib import Path

from peernode.client import Client

from ...waiting import wait_until
from ..access.users import add_user, login_outcome, settled_login_outcome
from ..harness.daemons import Daemon, Daemons, cut, daemons_in
from ..harness.ordering import await_first_syncs
from .machines import Machine, examples_in

MARK = "from a revoked member"


def test_procedure_locks_the_thief_out(daemons: Daemons, tmp_path: Path) -> None:
    """The thief adds an administrator behind a partition, and rejoins with the secret. Neither outlasts the steps."""
    with ExitStack() as stack, examples_in("docs/operations/security.md", ["A machine was stolen"]) as page:
        (tmp_path / "own" / "bin").mkdir(parents=True)
        n1 = stack.enter_context(daemons_in(tmp_path / "own"))("n1")
        n2, n3 = daemons("n2"), daemons("n3")
        shell = Machine(n1, tmp_path / "work", stack)
        shell.run("peernode secret create cluster.secret --new-key cluster.key")
        secret = ("--secret-file", str(shell.directory / "cluster.secret"))
        for node in (n1, n2, n3):
            node.faults.write_text("{}")
            node.start(*secret, *(("--expect", "1") if node is n1 else ("--seed", n1.address)))
        await_first_syncs(n1, n2, n3)
        owner = stack.enter_context(n1.connect())
        wait_until(lambda: n1.state_of("n3") == n2.state_of("n3") == "alive")
        own_password = add_user(owner, "shop", "read --status")
        ticket = owner.call("ticket.create", client=True)["id"]
        wait_until(lambda: login_outcome(n3, own_password) == "shop")

        cut(n1, n2, n3)
        cut(n2, n1)
        cut(n3, n1)
        revoke = page.take("peernode revoke n3")
        output = shell.run(revoke, code=5)
        assert "not confirmed within 4 s by: n2\n" in output and "secret retire" in output
        stolen_password = add_administrator(n3, "backdoor")
        wait_until(lambda: login_outcome(n2, stolen_password) == "backdoor")
        cut(n1)
        cut(n2)
        shell.run_until(revoke)
        assert n2.state_of("n3") == "left"
        assert "is older than the revocation of n3" in str(owner.health()["reasons"])

        n3.kill()
        shutil.rmtree(n3.directory)
        n3.faults.unlink()
        n3.start(*secret, "--seed", n2.address)
        add_administrator(n3, "second-door")
        with n3.connect() as thief:
            new_id = thief.members()[0]["id"]
        wait_until(lambda: new_id in str(owner.members()) and "second-door" in users_of(owner))
        retire = page.take("peernode secret retire")
        refusal = shell.run(retire, code=6)
        assert f"n3 (id {new_id}, at {n3.address}), after n3 was revoked" in refusal
        assert not re.search(r"\bn2\b", refusal)
        shell.run_until(page.take("peernode revoke ID", {"ID": new_id}))
        kept = shell.run_until(retire)
        assert f"n1 has the id {owner.members()[0]['id']}" in kept and "n2 has" in kept and "n3 " not in kept
        shell.run(page.take("peernode secret create"))

        assert ticket in shell.run(page.take("peernode ticket list"))
        shell.run(page.take("peernode ticket revoke", {"ID": ticket}))
        shell.run_until(page.take("peernode sync status"), says="  in sync")  # a cell, not "not in sync"
        for command, column in (("peernode user list", 0), ("peernode user log", 3)):
            lines = shell.run(page.take(command)).splitlines()
            assert {it.split()[column] for it in lines if MARK in it} == {"backdoor", "second-door"}
        remove = page.take("peernode user remove")
        for name in ("backdoor", "second-door"):
            shell.run_until(remove.command.replace("NAME", name))
        shell.run(page.take("peernode members"))
        shell.run_until(page.take("peernode health"))

        assert settled_login_outcome(n2, stolen_password) == "not_allowed"
        assert settled_login_outcome(n2, own_password) == "shop"
        n3.kill()
        shutil.rmtree(n3.directory)
        n3.launch(*secret, "--seed", n2.address)
        assert n3.wait() == 7
        daemons("n4").start("--secret-file", str(shell.directory / "next.secret"), "--seed", n1.address)
        wait_until(lambda: n1.state_of("n4") == "alive" and owner.health()["healthy"])


def add_administrator(daemon: Daemon, name: str) -> str:
    with daemon.connect() as node:
        node.call("user.add", name=name, wait_ms=0)
        node.call("user.grant", name=name, level="admin", scope="all-keys", wait_ms=0)
        return str(node.call("user.password", name=name, wait_ms=0)["password"])


def users_of(node: Client) -> list[str]:
    return [it["name"] for it in node.call("user.list")]
