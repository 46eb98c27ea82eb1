"""Admission of real daemons to a cluster: which tickets are accepted, and what state a failed join leaves."""

import re
import socket
import stat
from collections.abc import Iterator
from pathlib import Path
from signal import SIGTERM
from typing import Any

import msgspec
import pytest

from peernode.protocol.identity.certificates import from_pem
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.identity.tickets import Ticket, id_of, parse
from peernode.protocol.membership.admission.cert_renewal import INVITERS_MAX

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.patched_daemon import patched
from .invitations import USED_UP, invite, tickets

HINT = "peernode: hint: on any member: peernode invite"


@pytest.fixture(scope="module")
def issuer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """A running member that issues join tickets."""
    with daemons_in(tmp_path_factory.mktemp("issuer")) as daemons:
        yield daemons("issuer").start()


@pytest.fixture(autouse=True)
def ticketless(issuer: Daemon) -> None:
    """Revoke all of the issuer's tickets before each test."""
    with issuer.connect() as client:
        for ticket in client.call("ticket.list"):
            client.call("ticket.revoke", id=ticket["id"])


def test_join_without_ticket_prints_how_to_get_one(issuer: Daemon, daemons: Daemons) -> None:
    """`--seed` alone exits with 7 and a hint if no local daemon of the same user can issue a ticket."""
    before = members(issuer)
    joiner = daemons("stranger")
    joiner.launch("--seed", issuer.address)

    assert join_errors(joiner) == [
        f"peernode: error: joining through {issuer.address} needs a ticket",
        HINT,
    ]
    assert files(joiner) == {"lock"}
    assert members(issuer) == before


def test_a_local_daemon_gives_no_ticket_for_another_cluster(issuer: Daemon, daemons: Daemons) -> None:
    """A local daemon of the same user issues tickets automatically, but only for its own cluster."""
    daemons("other").start()
    joiner = daemons("stranger")
    joiner.launch("--seed", issuer.address)

    error, hint = join_errors(joiner)
    assert f"other: {issuer.address} is not an address of this cluster" in error
    assert hint == HINT


def test_a_used_ticket_is_refused(issuer: Daemon, daemons: Daemons) -> None:
    """A single-use ticket admits one node. The next is rejected, and both sides log the reason."""
    ticket = invite(issuer)
    first = daemons("first").start("--ticket", ticket)
    before = tickets(issuer)
    second = daemons("second")
    second.launch("--ticket", ticket)

    assert join_errors(second) == [f"peernode: error: the ticket was refused: {USED_UP}", HINT]
    assert_nothing_stored(second, issuer, before, USED_UP)
    assert "second" not in members(issuer)
    first.terminate()


@pytest.mark.parametrize("another_lives", [True, False])
def test_an_expired_ticket_is_refused(issuer: Daemon, daemons: Daemons, another_lives: bool) -> None:
    """An expired ticket is rejected, whether or not the issuer has another active ticket."""
    if another_lives:
        invite(issuer)
    ticket = invite(issuer, ttl_ms=1)
    wait_until(lambda: "over" in [row["state"] for row in tickets(issuer)])
    before = tickets(issuer)
    late = daemons("late")
    late.launch("--ticket", ticket)

    error, hint = join_errors(late)
    assert error.startswith("peernode: error: the ticket was refused: ")
    assert hint == HINT
    assert_nothing_stored(
        late, issuer, before, "the ticket has expired" if another_lives else "has no active ticket"
    )


@pytest.mark.parametrize("another_lives", [True, False])
def test_a_ticket_of_another_cluster_is_refused(
    issuer: Daemon, daemons: Daemons, another_lives: bool
) -> None:
    """A joiner with a ticket for one cluster does not trust a seed that belongs to another."""
    other = daemons("other").start()
    members_before = members(issuer)
    ticket = invite(other)
    if another_lives:
        invite(issuer)
    before = tickets(issuer)
    lost = daemons("lost")
    lost.launch("--ticket", ticket, "--seed", issuer.address)

    error, hint = join_errors(lost)
    assert error.startswith(f"peernode: error: the ticket was refused: {issuer.address}")
    assert hint == HINT
    assert files(lost) == {"lock", "node.key"}
    assert tickets(issuer) == before
    assert (members(issuer), members(other)) == (members_before, ["other"])


def test_mistyped_ticket_is_rejected_locally(issuer: Daemon, daemons: Daemons) -> None:
    """The ticket's checksum catches a typo, and nothing is stored in the data directory."""
    ticket = invite(issuer)
    typo = daemons("typo")
    typo.launch("--ticket", ticket[:20] + ("a" if ticket[20] != "a" else "b") + ticket[21:])

    assert join_errors(typo) == [
        "peernode: error: this ticket is mistyped or cut off",
        "peernode: hint: paste the whole line that invite printed",
    ]
    assert files(typo) == {"lock"}


def test_a_guessed_secret_is_refused(issuer: Daemon, daemons: Daemons) -> None:
    """A well-formed ticket with a wrong secret is rejected, and uses up no real ticket."""
    genuine = parse(invite(issuer))
    node = NodeKey.from_pem((issuer.directory / "node.key").read_bytes()).node_id
    assert isinstance(genuine, Ticket)
    before = tickets(issuer)
    guesser = daemons("guesser")
    guesser.launch(
        "--ticket",
        msgspec.structs.replace(genuine, ticket_id=id_of(bytes(16), node), secret=bytes(16)).text(),
    )

    error, hint = join_errors(guesser)
    assert "no such ticket on this member" in error
    assert hint == HINT
    assert_nothing_stored(guesser, issuer, before, "no such ticket on this member")


def test_data_dir_is_reusable_after_rejected_join(issuer: Daemon, daemons: Daemons) -> None:
    """After a rejection, a valid ticket admits the same data directory with its existing node key."""
    again = daemons("again")
    again.launch("--ticket", invite(issuer, ttl_ms=1))
    join_errors(again)
    key = (again.directory / "node.key").read_bytes()

    again.start("--ticket", invite(issuer))
    assert again.ready.endswith("(through issuer)")
    assert (again.directory / "node.key").read_bytes() == key
    again.terminate()


def test_interrupted_joiner_does_not_create_a_cluster(issuer: Daemon, daemons: Daemons) -> None:
    """On restart, the node reports its incomplete join and exits. `init` can still create a cluster."""
    node = daemons("late")
    node.launch("--seed", "127.0.0.1:1")
    wait_until(lambda: "join.waiting" in node.log.read_text())
    node.terminate()
    node.launch()
    assert node.wait() == 7
    assert "attempt to join a cluster at 127.0.0.1:1 did not complete" in node.log.read_text()
    assert daemons.command("init", "--name", "late").returncode == 0
    node.start()


def test_joiner_killed_before_storing_certificates_can_retry(issuer: Daemon, daemons: Daemons) -> None:
    """The same node may use its ticket again: it gets the same certificates, and no further use is counted."""
    ticket = invite(issuer)
    joiner = daemons("joiner")
    joiner.launch("--ticket", ticket, prefix=patched(CRASH_BEFORE_STORING_GRANT))
    assert joiner.wait() == 9
    assert files(joiner) == {"joining", "lock", "node.key"}
    assert [row["uses_left"] for row in tickets(issuer)] == [0]

    joiner.start("--ticket", ticket)
    assert joiner.ready.endswith("(through issuer)")
    assert [len(row["used_by"]) for row in tickets(issuer)] == [1]
    joiner.terminate()


CRASH_BEFORE_STORING_GRANT = """
import os
from peernode.runtime.data_dir import DataDir
DataDir.save_membership = lambda *_: os._exit(9)
"""


def test_invited_members_can_invite_at_any_depth(daemons: Daemons) -> None:
    """In a chain of five members, each invites the next.

    A member whose certificate chain grows too long gets a shorter one from the founder, and can restart with it.
    """
    chain = [daemons("a").start()]
    for name in "bcde":
        line = daemons.command("invite", "--node", chain[-1].name).stdout.split()
        chain.append(daemons(name).start(*line[2:]))
        assert chain[-1].ready.endswith(f"(through {chain[-2].name})")

    wait_until(lambda: max(map(inviter_count, chain)) <= INVITERS_MAX)
    chain[-1].kill()
    chain[-1].start()
    for daemon in chain:
        wait_until(lambda d=daemon: members(d) == ["a", "b", "c", "d", "e"])


def test_existing_member_ignores_ticket_option(daemons: Daemons) -> None:
    """A member restarts normally with its used ticket still on the command line. No new use is counted."""
    a = daemons("a").start()
    ticket = invite(a)
    b = daemons("b").start("--ticket", ticket)
    b.kill()

    b.start("--ticket", ticket)
    with b.connect() as client:
        assert [row["used_by"] for row in tickets(a)] == [[client.status()["id"]]]


def test_node_is_renamed_by_starting_its_data_dir_under_another_name(daemons: Daemons) -> None:
    """A node keeps its id under a new name. `health` recommends this if two members share a name."""
    a = daemons("a").start()
    a.terminate()
    renamed = daemons("b").start("--data-dir", str(a.directory))
    assert renamed.ready.split()[1:3] == ["b", a.ready.split()[2]]


def test_unassigned_listen_address_is_reported(daemons: Daemons) -> None:
    """The daemon exits with an error if its listen address is mistyped or its network is not up yet."""
    a = daemons("a")
    a.launch(listen="198.51.100.7:7755")
    assert a.wait() == 1
    assert "cannot listen on 198.51.100.7:7755: Cannot assign requested address" in a.log.read_text()


def test_unused_cluster_is_abandoned_to_join_another(daemons: Daemons) -> None:
    """A node that first ran alone and holds no keys can later join a cluster, by seed or by ticket."""
    a = daemons("a").start()
    for name, options in (("b", ("--seed", a.address)), ("c", ("--ticket", invite(a)))):
        late = daemons(name).start()
        assert SIGTERM in handled_signals(late), "the daemon can be stopped once it prints `ready`"
        assert late.ready.endswith("(new)")
        late.terminate()

        assert late.start(*options).ready.endswith("(through a)")
        assert not (late.directory / "cluster.key").exists()


def test_a_running_daemon_changes_cluster(daemons: Daemons) -> None:
    """`join --ticket` moves a running node to another cluster only if it is alone and holds no keys."""
    a, b = daemons("a").start(), daemons("b").start()
    ticket = invite(a)
    joined = daemons.command("join", "--ticket", ticket, "--node", "b", "--timeout", "1h")
    assert (joined.returncode, b.state_of("a") is not None) == (0, True)
    wait_until(lambda: b.state_of("a") == "alive")

    other = invite(daemons("other").start())
    refused = daemons.command("join", "--ticket", other, "--node", "b")
    assert refused.returncode == 7
    assert "this node already has a cluster of its own" in refused.stderr
    assert daemons.command("join", "--ticket", ticket, "--node", "b").returncode == 0, "it is there already"


def test_running_daemon_exits_when_joining_with_used_ticket(issuer: Daemon, daemons: Daemons) -> None:
    """A rejected ticket makes the daemon exit, as at startup, and `join` reports that immediately."""
    ticket = invite(issuer)
    daemons("other").start("--ticket", ticket)
    alone = daemons("alone").start()
    refused = daemons.command("join", "--ticket", ticket, "--node", "alone", "--timeout", "1h")

    assert refused.returncode == 7
    assert "the ticket was refused, and the daemon has exited" in refused.stderr
    assert alone.wait() == 7
    assert USED_UP in alone.log.read_text()


def test_cluster_with_keys_is_not_abandoned(daemons: Daemons) -> None:
    """A node that holds keys refuses to join another cluster, exits with 7, and keeps its data."""
    a, b = daemons("a").start(), daemons("b").start()
    with b.connect() as client:
        client.put("kept", "v")
    b.terminate()
    b.launch("--seed", f"localhost:{a.address.rpartition(':')[2]}")
    assert join_errors(b)[-2] == (
        "peernode: error: cannot join another cluster: "
        f"{b.directory} already has a cluster of its own, which contains keys"
    )

    b.start()
    with b.connect() as client:
        assert client.get("kept") is not None


def handled_signals(daemon: Daemon) -> set[int]:
    """Return the signals for which the daemon has installed handlers."""
    (mask,) = re.findall(r"^SigCgt:\s*(\w+)$", Path(f"/proc/{daemon.pid}/status").read_text(), re.M)
    return {number for number in range(1, 65) if int(mask, 16) >> (number - 1) & 1}


@pytest.mark.parametrize("address", ["0.0.0.0:7755", "host:0", "[::]"])
def test_undialable_advertise_address_is_rejected(daemons: Daemons, address: str) -> None:
    """A wildcard host or port 0 cannot be advertised: members would dial it, and tickets contain it."""
    a = daemons("a")
    a.launch("--advertise", address)

    assert a.wait() == 2
    assert (
        f"error: cannot advertise {address}: other nodes cannot connect to that address\n"
        in a.log.read_text()
    )


def test_seed_in_another_cluster_is_reported(daemons: Daemons) -> None:
    """`status` shows that the seed is in another cluster. The log reports it once, despite retries."""
    a, b = daemons("a").start(), daemons("b").start("--log-level", "debug")
    a.kill()
    assert daemons.command("join", a.address, "--node", "b").returncode == 0
    a.start(listen=a.address)
    wait_until(lambda: len(re.findall("dial.failed.*another cluster", b.log.read_text())) > 2)

    status = daemons.command("status", "--node", "b").stdout
    assert (
        f"seeds     {a.address} rejects this node: another cluster is listening at this address\n" in status
    )
    assert b.log.read_text().count("dial.refused") == 1


def test_member_without_certificates_does_not_create_a_cluster(daemons: Daemons) -> None:
    """A member that lost chain.pem exits, instead of running alone with its former cluster's data."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    b.terminate()
    (b.directory / "chain.pem").unlink()
    b.launch()

    assert b.wait() == 1
    assert f"error: {b.directory}/chain.pem is missing or damaged; restore it" in b.log.read_text()


def test_key_files_are_private(daemons: Daemons) -> None:
    """Key files have mode 0600 in a 0700 directory, and a key that others can read is rejected."""
    a = daemons("a").start()
    assert [mode(a.directory / name) for name in ("node.key", "cluster.key", ".")] == [0o600, 0o600, 0o700]

    a.terminate()
    (a.directory / "node.key").chmod(0o640)
    a.launch()
    assert a.wait() == 1
    remedy = f"fix it with: chmod 600 {a.directory / 'node.key'}"
    assert remedy in a.log.read_text().splitlines()[-1]


@pytest.mark.parametrize("name", ["node.key", "chain.pem", "issuing.pem"])
def test_corrupt_identity_file_prevents_startup(daemons: Daemons, name: str) -> None:
    """The daemon exits with an error that names the corrupt or missing identity file."""
    assert daemons.command("init", "--name", "a").returncode == 0
    a = daemons("a")
    for corrupt in (lambda file: file.write_text("x"), Path.unlink):
        corrupt(a.directory / name)
        # Without chain.pem, the directory counts as new.
        if name != "chain.pem" or (a.directory / name).exists():
            a.launch()
            assert a.wait() == 1
            assert f"{a.directory / name} is missing or damaged" in a.log.read_text().splitlines()[-1]


def test_first_start_prints_cluster_key_location(daemons: Daemons) -> None:
    """The first start of a new cluster names its key and what to do with it; later starts do not."""
    a = daemons("a").start()
    messages = [line for line in a.log.read_text().splitlines() if line.startswith("peernode:")]
    assert messages == [
        f"peernode: new cluster: its key is {a.directory / 'cluster.key'}",
        "peernode: keep a copy of that file elsewhere: it is the only key that can revoke members",
    ]
    assert a.ready.endswith("(new)")

    a.terminate()
    read = len(a.log.read_text())
    a.start()
    assert "cluster.key" not in a.log.read_text()[read:]


def test_join_skips_unusable_seeds(issuer: Daemon, daemons: Daemons) -> None:
    """A join succeeds via the third seed if the first is silent and the second did not issue the ticket."""
    other = daemons("other").start("--ticket", invite(issuer))
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        seeds = (f"127.0.0.1:{silent.getsockname()[1]}", other.address, issuer.address)
        options = [part for seed in seeds for part in ("--seed", seed)]
        joined = daemons("joined").start("--ticket", invite(issuer), *options)
    for daemon in (joined, other):
        daemon.terminate()


def test_a_seed_that_is_down_is_tried_again(daemons: Daemons) -> None:
    """If the ticket's issuer is unreachable, the joiner logs that and waits for it."""
    a = daemons("a").start()
    ticket = invite(a)
    a.kill()
    b = daemons("b")
    b.launch("--ticket", ticket)
    wait_until(
        lambda: (
            f'join.waiting why="no member that can admit this node answers at {a.address}'
            in b.log.read_text()
        )
    )

    a.start(listen=a.address)
    assert wait_until(lambda: b.out.read_text()).strip().endswith("(through a)")


def test_member_waiting_for_first_sync_logs_the_peer(daemons: Daemons) -> None:
    """A member that lost its database while its only peer is down logs the address that it waits for."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    for daemon in (b, a):
        daemon.kill()
    for file in b.directory.glob("store.sqlite*"):
        file.unlink()
    b.launch()
    wait_until(lambda: f'node.not_ready why="no member answers at {a.address}"' in b.log.read_text())
    assert b.out.read_text() == ""

    a.start()
    assert wait_until(lambda: b.out.read_text()).strip().endswith("(through a)")


def inviter_count(daemon: Daemon) -> int:
    """Return the number of certificates between the leaf and the root of the daemon's chain."""
    return len(from_pem((daemon.directory / "chain.pem").read_bytes())) - 2


def members(daemon: Daemon) -> list[str]:
    with daemon.connect() as client:
        return sorted(member["name"] for member in client.members())


def join_errors(joiner: Daemon) -> list[str]:
    """Return the error lines of a refused joiner, which must exit with 7 without retrying or becoming ready."""
    assert joiner.wait() == 7, joiner.log.read_text()
    assert not re.search(r"join\.(retry|waiting)", joiner.log.read_text()), joiner.log.read_text()
    assert joiner.out.read_text() == ""
    return [line for line in joiner.log.read_text().splitlines() if line.startswith("peernode:")]


def files(daemon: Daemon) -> set[str]:
    return {file.name for file in daemon.directory.iterdir()}


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def assert_nothing_stored(joiner: Daemon, issuer: Daemon, before: list[dict[str, Any]], reason: str) -> None:
    """Assert that a rejected joiner stored only its node key, and that the issuer only logged `reason`."""
    assert files(joiner) == {"lock", "node.key"}
    assert tickets(issuer) == before

    def last_refusal() -> str:
        return [line for line in issuer.log.read_text().splitlines() if "reason=refused_ticket" in line][-1]

    wait_until(lambda: reason in last_refusal())
