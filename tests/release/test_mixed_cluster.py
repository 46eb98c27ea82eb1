"""Members and leaves of 1.0 form a cluster with today's, and nodes of an older protocol are refused."""

import re
from contextlib import AbstractContextManager, nullcontext
from uuid import uuid4

import pytest

from peernode.version import VERSION

from ..e2e.harness.daemons import Daemon, Daemons
from ..e2e.harness.leaves import start_leaf
from ..e2e.harness.responders import replying, request, statuses
from ..e2e.membership.invitations import invite
from ..waiting import DEADLINE_S, wait_until
from . import OLDEST_PEER, PROTOCOL_8, SCHEMA_3, VERSIONS
from .exchanges import check_exchange, digest, reaches_all
from .released import released, released_code, upgrade_together
from .scanning import scan_all
from .shops import add_shop, await_key, check_both_directions, listed_leaves, put

pytestmark = pytest.mark.slow

OLD = VERSIONS[OLDEST_PEER]


@pytest.fixture
def then(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The PYTHONPATH of the released code."""
    return released_code(OLDEST_PEER, tmp_path_factory)


# Members


@pytest.mark.parametrize("founder", ["old", "a"])
def test_old_and_new_nodes_are_one_cluster(daemons: Daemons, then: str, founder: str) -> None:
    """Writes, events, transactions, locks, tags and catch-up work across versions, whichever founds the cluster."""
    old, a, b = nodes = [daemons(name) for name in ("old", "a", "b")]
    first, *joiners = sorted(nodes, key=lambda node: node.name != founder)
    for node in (first, *joiners):
        options = () if node is first else ("--ticket", invite(first))
        with running(OLD if node is old else VERSION, then):
            node.start(*options)
    wait_until(lambda: all(reaches_all(node) for node in nodes))
    with old.connect() as node:
        voters = node.create_keyspace("bank", "coordinated", voters=["old", "a", "b"])["voters"]
    assert len(voters) == 3
    with a.connect() as node:
        node.set_tags({"zone": "b"})
    wait_until(lambda: tags(old, "a") == {"zone": "b"})

    check_exchange(old, a)
    check_exchange(b, old)
    with released(then):
        restart(old, others=(a, b))
    restart(a, others=(old, b))
    restart(old, others=(a, b))  # upgrades the node to the current code
    check_exchange(old, a)
    with released(then):
        restart(b, others=(old, a))  # returns a node that today's code has created to the release
    check_exchange(old, b)
    wait_until(lambda: len({digest(node) for node in nodes}) == 1)


def test_counters_and_tokens_work_across_versions(daemons: Daemons, then: str) -> None:
    """Old and new nodes share counters and session tokens, and an ephemeral key disappears on both."""
    old, a = daemons("old"), daemons("a")
    with released(then):
        old.start()
    a.start("--seed", old.address)
    with old.connect() as there, a.connect() as here:
        for key, (one, other) in {"begun there": (there, here), "begun here": (here, there)}.items():
            assert (one.incr(key), one.touch(key, 3600)) == (1, True)
            assert other.get(key, after=one.token()).value == b"1"
            assert other.incr(key, 2) == 3
            assert one.get(key, after=other.token()).value == b"3"
        with a.connect() as holder:
            holder.call("kv.put", key="service", value="v", acks=1, **{"while": "connection"})
        wait_until(lambda: there.get("service") is None)
        old.terminate()
        old.start()
        assert [there.incr(key) for key in ("begun there", "begun here")] == [4, 4]
        assert all(item.expires_in_ms for item in there.scan())


def test_members_shows_versions_in_a_mixed_cluster(daemons: Daemons, then: str) -> None:
    """`members` shows a VERSION column only while versions differ.

    An old node also replicates client tickets without counting them as keys, and needs no decider of conditions.
    That it decides them alone is only a warning of `doctor`, so that a rolling upgrade raises no alarm.
    """
    new = daemons("new").start()
    assert "VERSION" not in daemons.command("members", "--node", "new").stdout
    with released(then):
        old = daemons("old").start("--seed", new.address)
    daemons.await_links()
    wait_until(lambda: new.state_of("old") == "alive")
    head, *rows = (line.split() for line in daemons.command("members", "--node", "new").stdout.splitlines())
    assert [row[head.index("VERSION")] for row in rows] == [VERSION, OLD]
    assert daemons.command("invite", "--client", "--node", "new").returncode == 0
    with new.connect() as node, old.connect() as there:
        node.put("k", "v", acks=1)
        wait_until(lambda: digest(new) == digest(old))
        assert there.status()["keys"] == 1
        wait_until(lambda: there.health()["healthy"])
        node.put("once", "v", if_absent=True)
        wait_until(lambda: node.health()["healthy"])
    assert "until these members are upgraded: old" in daemons.command("doctor", "--node", "new").stdout
    verdict = daemons.command("ok-to-stop", "--node", "new")
    assert "conditional" not in verdict.stdout + verdict.stderr


def restart(node: Daemon, others: tuple[Daemon, Daemon]) -> None:
    """Restart `node`, and wait until it has the plain and coordinated writes made while it was down."""
    assert node.terminate() == 0
    missed = {uuid4().bytes: other for other in others}
    for key, other in missed.items():
        with other.connect() as client:
            client.put(key, "v")
            client.put(key, "v", keyspace="bank")
    node.start()
    with node.connect() as client:
        wait_until(lambda: missed.keys() <= scan_all(client).keys())
        wait_until(lambda: missed.keys() <= scan_all(client, "bank").keys())
    wait_until(lambda: all(reaches_all(each) for each in (node, *others)))


def tags(node: Daemon, name: str) -> dict[str, str]:
    """Return the tags of the member `name`, as seen by `node`."""
    with node.connect() as client:
        return next(member["tags"] for member in client.members() if member["name"] == name)


@pytest.mark.long
def test_backup_is_whole_once_most_voters_are_upgraded(daemons: Daemons, then: str) -> None:
    """Before that, it saves the keys, names the nodes of the release, and exits with 1."""
    a, b, c = nodes = [daemons(name) for name in "abc"]
    a.start()
    with released(then):
        for node in (b, c):
            node.start("--ticket", invite(a))
    wait_until(lambda: all(map(reaches_all, nodes)))
    with a.connect() as client:
        client.create_keyspace("bank", "coordinated", voters=["a", "b", "c"])
        client.put("account", "100", keyspace="bank")

    def back_up(node: Daemon, code: int) -> str:
        done = daemons.command("backup", "-", "--socket", str(node.directory / "sock"))
        assert done.returncode == code and '"account"' in done.stdout, done
        return done.stderr

    assert "upgrade b, c from peernode 1.0" in back_up(a, 1)
    assert "this node still runs peernode 1.0" in back_up(b, 1)
    upgrade_together(b)
    wait_until(lambda: all(map(reaches_all, nodes)))
    assert "saved as of one moment: bank" in back_up(a, 0)


def test_release_restores_todays_backup(daemons: Daemons, then: str) -> None:
    """A backup that is made after the upgrade still serves after a return."""
    backup = str(daemons.home / "backup.jsonl")
    put(new := daemons("new").start(), "saved")
    assert (done := daemons.command("backup", backup)).returncode == 0, done
    assert new.terminate() == 0
    with released(then):
        old = daemons("old", "other").start()
        assert (done := daemons.command("--cluster", "other", "restore", backup)).returncode == 0, done
    await_key(old, "saved")


# Leaves


@pytest.mark.parametrize(
    ("hub_version", "leaf_version"), [(OLD, VERSION), (VERSION, OLD)], ids=["old hub", "old leaf"]
)
def test_leaf_is_served_by_a_member_of_the_other_version(
    daemons: Daemons, then: str, hub_version: str, leaf_version: str
) -> None:
    """A second member, of the leaf's version, exchanges keys with it, lists it and asks it through that hub."""
    with running(hub_version, then):
        hub = daemons("hub").start()
    with running(leaf_version, then):
        leaf = add_shop(daemons, hub)
        office = daemons("office").start("--seed", hub.address)
    with hub.connect() as owner:
        owner.call("user.grant", name="shop", level="read", scope="topics", prefix="shop.")
    check_both_directions(office, leaf, "tea")

    expected = [("shop", "hub", leaf_version, True)]
    for member in (hub, office):
        wait_until(lambda it=member: listed_leaves(it, "user", "member", "version", "current") == expected)
    with running(leaf_version, then), replying(leaf, "shop.check", "echo open"):
        done = request(office, "shop.check", "--to", "shop", "--timeout", f"{DEADLINE_S}s", "--json")
    assert statuses(done) == {"shop": "ok"}


def test_leaf_and_hub_are_upgraded_and_downgraded(daemons: Daemons, then: str) -> None:
    """Each version keeps the leaf's identity and keys, and uploads what the other one has written offline."""
    with released(then):
        hub = daemons("hub").start()
        leaf = add_shop(daemons, hub)
    check_both_directions(hub, leaf, "first")
    identities = wait_until(lambda: listed_leaves(hub, "user", "id", "cloned"))

    for version in (VERSION, OLD):
        assert hub.terminate() == 0
        put(leaf, f"sales/before {version}")
        with leaf.connect() as shop:
            before = scan_all(shop)
        assert leaf.terminate() == 0
        with running(version, then):
            with start_leaf(leaf).connect() as shop:
                assert (shop.status()["version"], scan_all(shop)) == (version, before)
            hub.start(listen=hub.address)
        await_key(hub, f"sales/before {version}")
        check_both_directions(hub, leaf, version)
        assert listed_leaves(hub, "user", "id", "cloned") == identities
    assert "store.loss" not in hub.log.read_text() + leaf.log.read_text()


def running(version: str, then: str) -> AbstractContextManager[None]:
    """Make the processes that are started within the block run `version`, which is the release's or today's."""
    return released(then) if version == OLD else nullcontext()


# Older protocols


def names_remedy(daemon: Daemon) -> bool:
    return re.search(r"(?i)upgrade.* 1\.0\b", daemon.log.read_text()) is not None


@pytest.fixture(params=[pytest.param(SCHEMA_3, marks=pytest.mark.long), PROTOCOL_8])
def too_old(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> str:
    return released_code(request.param, tmp_path_factory)


def test_member_with_an_older_protocol_is_refused(daemons: Daemons, too_old: str) -> None:
    """If only one of two nodes is upgraded, both log the remedy. They link again once the other is upgraded."""
    with released(too_old):
        old, new = daemons.start(("old", "new"))
    new.kill()
    new.launch(listen=new.address)
    for node in (new, old):
        wait_until(lambda it=node: names_remedy(it), what=f"{node.name} to log the remedy")
    with old.connect() as node:
        assert node.status()["links"] == 0
        node.put("meanwhile", "v")
    upgrade_together(old)
    await_key(new.await_ready(), "meanwhile")


def test_old_joiner_is_refused_before_it_spends_its_ticket(daemons: Daemons, too_old: str) -> None:
    """It exits with the remedy. Its single-use ticket still works after an upgrade."""
    new, late = daemons("new").start(), daemons("late")
    ticket = invite(new)
    with released(too_old):
        late.launch("--ticket", ticket)
    assert late.wait() != 0
    assert names_remedy(late) and "joiner.granted" not in new.log.read_text()
    late.start("--ticket", ticket)
    wait_until(lambda: new.state_of("late") == "alive", what="the upgraded daemon to join")


def test_ticket_of_an_old_member_is_not_redeemed(daemons: Daemons, too_old: str) -> None:
    """The joiner exits with the remedy, and the ticket keeps its use."""
    with released(too_old):
        old = daemons("old").start()
    (new := daemons("new")).launch("--ticket", invite(old))
    assert new.wait() != 0
    assert names_remedy(new) and "joiner.granted" not in old.log.read_text()
