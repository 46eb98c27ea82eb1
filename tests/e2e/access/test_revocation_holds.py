"""A revocation outlives partitions, restores and damage to the disk, on real daemons."""

import shutil

import pytest

from peernode.client import PeernodeError

from ...waiting import wait_until
from ..harness.daemons import cut
from ..harness.ordering import await_first_syncs
from .damaged_users import corrupt_removal
from .users import PATIENT, add_user, grant_params, login_outcome, settled_login_outcome


def test_removal_beats_changes_behind_a_partition(daemons):
    """The command names the member that it cannot reach. Later additions on that member are void after healing."""
    a, b = daemons.start("ab", may_be_cut=True)
    with a.connect() as on_a, b.connect() as on_b:
        wait_until(lambda: login_outcome(a, "pnp1") == "not_allowed")
        password = add_user(on_a, "app")
        wait_until(lambda: login_outcome(b, password) == "app")
        cut(a, b)
        cut(b, a)
        for _ in range(2):
            with pytest.raises(PeernodeError, match=r"not confirmed .* by: b") as raised:
                on_a.call("user.remove", name="app", wait_ms=50)
            assert raised.value.code == "timeout"
        on_b.call("user.grant", name="app", **grant_params("admin --all-keyspaces"), wait_ms=0)
        later = on_b.call("user.password", name="app", wait_ms=0)["password"]
        assert login_outcome(b, later) == "app"

        cut(a)
        cut(b)
        assert not on_a.call("user.remove", name="app", **PATIENT)["changed"]
        assert login_outcome(b, password) == "not_allowed"
        on_a.call("user.add", name="app")
        wait_until(lambda: len(on_a.call("user.log")) == len(on_b.call("user.log")) == 6)
        assert (
            on_a.call("user.list")
            == on_b.call("user.list")
            == [{"name": "app", "grants": [], "credentials": []}]
        )
        assert {login_outcome(node, it) for node in (a, b) for it in (password, later)} == {"not_allowed"}


def test_removal_holds_after_restores_and_damage(daemons):
    """Neither `restore`, nor an old copy of the data directory, nor a corrupt removal lets the user back in."""
    a, backup, copy = (
        daemons("a").start("--require-user"),
        daemons.home / "backup.jsonl",
        daemons.home / "copy",
    )
    with a.connect() as node:
        password, kept = add_user(node, "revoked-app"), add_user(node, "kept")
        node.put("key", "value")
        b = daemons("b").start("--seed", a.address)
        wait_until(lambda: "b lacks --require-user" in str(node.call("node.health")["reasons"]))
        await_first_syncs(a, b)
        assert settled_login_outcome(b, password) == "revoked-app"
        assert daemons.command("--node", "a", "backup", str(backup)).returncode == 0
        assert "revoked-app" not in backup.read_text()
        b.kill()
        shutil.copytree(b.directory, copy, ignore=shutil.ignore_patterns("sock"))
        b.start("--require-user")
        wait_until(lambda: "--require-user" not in str(node.call("node.health")["reasons"]))
        node.call("user.remove", name="revoked-app", **PATIENT)
    assert daemons.command("--node", "a", "restore", str(backup), "--overwrite").returncode == 0
    assert settled_login_outcome(a, password) == settled_login_outcome(b, password) == "not_allowed"

    a.kill()
    b.kill()
    shutil.rmtree(b.directory)
    copy.rename(b.directory)
    assert login_outcome(b.start(), password) == "unavailable"
    a.start("--seed", b.address)
    assert settled_login_outcome(b, password) == "not_allowed"

    a.kill()
    b.kill()
    corrupt_removal(a)
    assert login_outcome(a.start(), password) == login_outcome(a, kept) == "unavailable"
    with a.connect() as node:
        assert "list of users is damaged" in str(node.call("node.health")["reasons"])
        assert node.call("kv.get", key="key")["value"] == b"value"
    b.start("--seed", a.address)
    assert settled_login_outcome(a, password) == "not_allowed"
    assert login_outcome(a, kept) == "kept"


def test_logins_resume_once_the_loss_of_a_row_is_accepted(daemons):
    """`health --seen` gives a damaged row up only after every member has shown that it lacks a copy."""
    a = daemons("a").start("--require-user")
    b = daemons("b").start("--seed", a.address, "--require-user")
    await_first_syncs(a, b)
    with a.connect() as node:
        add_user(node, "removed")
        kept = add_user(node, "kept")
        assert settled_login_outcome(b, kept) == "kept"
        b.terminate()
        node.call("user.remove", name="removed", wait_ms=0)
    a.terminate()
    corrupt_removal(a)

    def outcome_after_acceptance():
        with a.connect() as node:
            node.call("store.seen")
        return login_outcome(a, kept)

    with a.start("--require-user").connect() as node:
        wait_until(lambda: node.status()["markers"] is not None, what="the scrub")
    assert outcome_after_acceptance() == "unavailable"
    b.start("--seed", a.address, "--require-user")
    wait_until(lambda: outcome_after_acceptance() == "kept", what="logins")
    with b.connect() as node:  # if `b` has synced before the acceptance, it reports the lost row too
        wait_until(lambda: not node.call("sync.wait")["missing"], what="b to catch up")
        node.call("store.seen")
    a.terminate()
    with a.start("--seed", b.address, "--require-user").connect() as node:
        assert settled_login_outcome(a, kept) == "kept"
        wait_until(lambda: node.health()["healthy"])
        node.call("user.remove", name="removed", **PATIENT)
