"""Keys that live as long as the node, or the connection, that wrote them."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from peernode import Change, Changes, PeernodeError

from ...waiting import wait_until
from ..harness.daemons import Daemons, cut, daemons_in


@pytest.fixture
def daemons(tmp_path: Path) -> Iterator[Daemons]:
    """Nodes a, b and c, which can be partitioned."""
    with daemons_in(tmp_path) as made:
        made.start("abc", may_be_cut=True)
        yield made


def next_change(changes: Changes) -> Change:
    """Wait for the next change of a watch, and return it."""
    return wait_until(lambda: changes.hear(1))


def test_key_expires_when_its_node_dies(daemons: Daemons) -> None:
    """After its node is killed, an ephemeral key expires, watchers are notified, and it does not return."""
    a, b, _ = daemons.all
    with a.connect() as node, node.watch("backend/", changes_only=True) as changes:
        result = daemons.command("set", "backend/b", "here", "--while-alive", "--acks", "2", "--node", "b")
        assert result.returncode == 0, result.stderr
        assert next_change(changes).type == "put"
        b.kill()
        assert next_change(changes)[:3] == ("expire", b"backend/b", None)
        assert node.get_many(["backend/b"]) is not None
        assert (list(node.scan("backend/")), a.state_of("b")) == ([], "dead")
        b.start()
        with b.connect() as again:
            assert list(again.scan("backend/")) == []
            again.put("backend/b", "new", while_alive=True)
        assert next_change(changes).value == b"new"


def test_key_survives_while_its_node_is_suspect(daemons: Daemons) -> None:
    """An ephemeral key stays visible while its node is partitioned and suspect, and after it reconnects."""
    a, b, c = daemons.all
    assert daemons.command("leave", "--node", "c").returncode == 0  # with c, a would soon declare b dead
    assert c.wait() == 0
    with a.connect() as node, b.connect() as other:
        other.put("backend/b", "here", while_alive=True, acks=1)
        with node.watch("backend/") as changes:
            assert next_change(changes).value == b"here"
            cut(b, a)
            cut(a, b)
            wait_until(lambda: a.state_of("b") == "suspect")
            assert node.get("backend/b").value == b"here"
            for daemon in (a, b):
                cut(daemon)
            wait_until(lambda: a.state_of("b") == "alive")
            assert node.get("backend/b").value == b"here"


def test_key_is_hidden_after_its_silence_timeout(daemons: Daemons) -> None:
    """A key with `silence` is hidden while its node is unreachable, even if that is not declared dead."""
    a, b, c = daemons.all
    assert daemons.command("leave", "--node", "c").returncode == 0
    assert c.wait() == 0
    with a.connect() as node, b.connect() as other:
        other.put("backend/b", "here", while_alive=True, silence=1)
        other.put("backend/patient", "here", while_alive=True, silence=3600)
        with node.watch("backend/") as changes:
            assert {next_change(changes).key for _ in range(2)} == {b"backend/b", b"backend/patient"}
            cut(b, a)
            cut(a, b)
            assert next_change(changes)[:3] == ("expire", b"backend/b", None)
            assert (a.state_of("b"), [it.key for it in node.scan()]) == ("suspect", [b"backend/patient"])
            for daemon in (a, b):
                cut(daemon)
            assert next_change(changes)[:3] == ("put", b"backend/b", b"here")
        with pytest.raises(PeernodeError, match="only to ephemeral keys"):
            node.put("k", "v", silence=1)


@pytest.mark.fast
def test_key_expires_when_its_connection_closes(daemons: Daemons) -> None:
    """A connection-bound key disappears on disconnect, unless another client has overwritten it."""
    a, b, _ = daemons.all
    with a.connect() as node, b.connect() as other:
        for key in ("mine", "taken"):
            other.call("kv.put", key=key, value=b"1", acks=2, **{"while": "connection"})
        assert [item.value for item in node.scan()] == [b"1", b"1"]
        node.put("taken", "2", acks=2)
        other.close()
        wait_until(lambda: [item.key for item in node.scan()] == [b"taken"])


def test_ephemeral_key_rejects_ttl_and_coordinated_keyspace(daemons: Daemons) -> None:
    """An ephemeral key cannot have a TTL or be written to a coordinated keyspace."""
    with daemons.all[0].connect() as node:
        with pytest.raises(PeernodeError, match="cannot also have a TTL"):
            node.put("k", "v", ttl=5, while_alive=True)
        node.create_keyspace("bank", "coordinated", voters=["a"])
        with pytest.raises(PeernodeError, match="be ephemeral"):
            node.put("k", "v", keyspace="bank", while_alive=True)


EPHEMERAL_PUT = {"key": "backend", "value": b"here", "while": "connection"}


def test_registration_retried_after_restart_is_applied_again(daemons: Daemons) -> None:
    """An ephemeral write retried with the same request id is applied once per run of the daemon."""
    a, b, _ = daemons.all
    options = {"while_alive": True, "request_id": b"r" * 16, "acks": 2}
    with b.connect() as node:
        first = node.put("backend", "here", if_absent=True, **options)
        assert node.put("backend", "here", if_absent=True, **options) == first
        b.kill()
        b.start(listen=b.address)
        daemons.await_links()
        second = node.put("backend", "here", if_absent=True, **options)
        assert node.put("backend", "here", if_absent=True, **options) == second
    with a.connect() as other:
        assert other.get("backend").version == second


@pytest.mark.parametrize("hangs_up", ["before", "after"])
def test_a_registration_may_be_repeated_on_a_new_connection(daemons: Daemons, hangs_up: str) -> None:
    """A retried ephemeral write is bound to the new connection, no matter when the old one closes."""
    a = daemons.all[0]
    with a.connect() as old, a.connect() as new, a.connect() as node:
        old.call("kv.put", request_id=b"r" * 16, **EPHEMERAL_PUT)
        old.call("kv.put", **{**EPHEMERAL_PUT, "key": "sign"})
        if hangs_up == "before":
            old.close()
            wait_until(lambda: node.get("sign") is None)
        new.call("kv.put", request_id=b"r" * 16, **EPHEMERAL_PUT)
        old.close()
        wait_until(lambda: node.get("sign") is None)
        assert node.get("backend").value == b"here"
        new.close()
        wait_until(lambda: node.get("backend") is None)


def test_closing_old_connection_keeps_newer_registration(daemons: Daemons) -> None:
    """Closing a connection does not remove a newer registration that its node has not received yet."""
    a, b, c = daemons.all
    with a.connect() as old, b.connect() as new, a.connect() as node:
        old.call("kv.put", acks=2, **EPHEMERAL_PUT)
        cut(a, b, c)
        version = new.call("kv.put", **EPHEMERAL_PUT)["version"]
        old.close()
        wait_until(lambda: node.get("backend") is None)
        node.put("sign", "")
        cut(a)
        wait_until(lambda: new.get("sign"))
        assert new.get("backend").version == version
        wait_until(lambda: node.get("backend"))


def test_write_with_too_few_acks_expires_with_its_connection(daemons: Daemons) -> None:
    """An ephemeral write that fails for lack of acks is still stored, and is removed on disconnect."""
    a, b, c = daemons.all
    with a.connect() as holder, a.connect() as node:
        cut(a, b, c)
        with pytest.raises(PeernodeError, match="written on this node and on 0 of the other members"):
            holder.call("kv.put", acks=1, acks_wait_ms=50, **EPHEMERAL_PUT)
        assert node.get("backend") is not None
        holder.close()
        wait_until(lambda: node.get("backend") is None)
