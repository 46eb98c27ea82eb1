"""A cluster admits nodes without the issuer of their ticket, and its first node notices a lost data directory."""

import json
import re
import shutil

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.patched_daemon import patched
from .invitations import USED_UP, invite, tickets

FOREIGN = "another cluster keeps connecting from 127.0.0.1"


def reasons(daemon: Daemon) -> str:
    with daemon.connect() as client:
        return "\n".join(client.health()["reasons"])


def test_any_member_redeems_lists_and_revokes_a_ticket(daemons: Daemons) -> None:
    """A ticket works after its issuer was killed, and the other members enforce its uses and its revocation."""
    a, b = daemons.start("ab")
    wait_until(lambda: a.state_of("b") == "alive")
    ticket, revoked = invite(a), invite(a, ttl_ms=3_600_000)
    wait_until(lambda: len(tickets(b)) == 2)
    a.kill()
    with b.connect() as client:
        client.call("ticket.revoke", id=tickets(b)[-1]["id"])

    c = daemons("c").start("--ticket", ticket)
    with c.connect() as client:
        assert [row["used_by"] for row in tickets(c)] == [[client.status()["id"]]]
    for text, reason in ((ticket, USED_UP), (revoked, "it was revoked")):
        late = daemons("late")
        late.launch("--ticket", text, "--seed", c.address)
        assert late.wait() == 7
        assert reason in late.log.read_text()


def test_joiner_waits_for_the_issuer_if_other_members_lack_the_ticket(daemons: Daemons) -> None:
    """The refusal of a member that was down during `invite` is not final while the issuer restarts."""
    a, b = daemons.start("ab")
    b.kill()
    ticket = invite(a)
    a.kill()
    b.start()
    c = daemons("c")
    patient = patched("from peernode.daemon import bootstrap; bootstrap.ISSUER_WAIT_S = 3600")
    c.launch("--ticket", ticket, "--seed", a.address, "--seed", b.address, prefix=patient)
    wait_until(lambda: "has not reached this member" in c.log.read_text())
    a.start(listen=a.address)
    wait_until(lambda: "join.enrolled" in c.log.read_text())


def test_founder_that_lost_its_data_directory_says_how_to_rejoin(daemons: Daemons) -> None:
    """The log, `health` and `doctor` report the second cluster, `join` needs a ticket, and the remedy works."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address, "--log-level", "debug")
    a.terminate()
    shutil.rmtree(a.directory)
    a.start(listen=a.address)

    wait_until(lambda: FOREIGN in reasons(a))
    assert a.log.read_text().count("warning cluster.foreign") == 1
    wait_until(lambda: "peernode join --ticket" in daemons.command("doctor", "--node", "a").stdout)
    refused = daemons.command("join", b.address, "--node", "a", "--json", "--timeout", "1h")
    assert refused.returncode == 7
    assert "peernode join --ticket" in json.loads(refused.stderr)["error"]["hint"]
    log = b.log.read_text()
    assert log.count("warning dial.refused") <= 1 + len(
        re.findall("dial.failed(?!.*another cluster)", log.partition("dial.refused")[2])
    )

    invite(a)  # a ticket is not data that would keep the node in its own cluster
    assert daemons.command("join", "--ticket", invite(b), "--node", "a", "--timeout", "1h").returncode == 0
    assert FOREIGN not in reasons(a)


def test_another_cluster_does_not_make_a_node_with_peers_unhealthy(daemons: Daemons) -> None:
    """The dials are unauthenticated, so such a node only warns of them."""
    a, _ = daemons.start("ab")
    other = daemons("other").start()
    a.kill()
    with other.connect() as client:
        client.call("cluster.join", seeds=[a.address])
    a.start(listen=a.address)

    def levels() -> list[str]:
        findings = json.loads(daemons.command("doctor", "--node", "a", "--json").stdout or "{}")
        return [it["level"] for it in findings.get("findings", ()) if FOREIGN in it["text"]]

    wait_until(lambda: "cluster.foreign" in a.log.read_text())
    wait_until(lambda: levels() == ["warning"])
    assert FOREIGN not in reasons(a)
