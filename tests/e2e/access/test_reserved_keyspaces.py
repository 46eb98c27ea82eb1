"""Tests that a write cannot spoil a keyspace that locks or a bridge will create on first use."""

import pytest

from peernode.client.errors import PeernodeError

from ..harness.daemons import Daemons
from ..harness.patched_daemon import patched
from .users import add_user

WRITES = {
    "kv.put": {"key": "shop/x", "value": "1"},
    "kv.mput": {"items": [{"key": "shop/x", "value": "1"}]},
    "kv.incr": {"key": "shop/x"},
    "kv.put_members": {"key": "shop/x", "type": "set", "members": [{"name": "a"}]},
}
ACCEPT_ALL = """
from peernode.protocol.kv import write_validation
write_validation.BUILTIN_NAMES = ()
"""


def test_no_write_spoils_locks(daemons: Daemons) -> None:
    """Before the first lock, each kind of write to `locks` is refused, however the name is spelt."""
    with daemons("a").start().connect() as owner:
        for method, params in WRITES.items():
            for keyspace in ("locks", " locks "):
                with pytest.raises(PeernodeError, match="unfit for locks"):
                    owner.call(method, keyspace=keyspace, **params)
        assert owner.call("lock.acquire", name="job")["fence"] > 0


def test_spoilt_locks_have_a_way_out(daemons: Daemons) -> None:
    """Keys that an earlier release wrote to `locks` stay writable, and locks work once they are deleted."""
    node = daemons("a").start(prefix=patched(ACCEPT_ALL))
    with node.connect() as owner:
        owner.put("shop/x", b"1", keyspace="locks")
    node.terminate()
    with node.start().connect() as owner:
        owner.put("shop/x", b"2", keyspace="locks")
        with pytest.raises(PeernodeError, match="plain keys") as refusal:
            owner.call("lock.acquire", name="job")
        assert "peernode del --keyspace locks KEY" in refusal.value.hint
        owner.delete("shop/x", keyspace="locks")
        assert owner.call("lock.acquire", name="job")["fence"] > 0


def test_locks_with_another_policy_name_the_remedy(daemons: Daemons) -> None:
    """If `locks` was created without voters, the error names the command after which locks work."""
    with daemons("a").start().connect() as owner:
        owner.create_keyspace("locks", "fww")
        with pytest.raises(PeernodeError, match="cannot hold locks") as refusal:
            owner.call("lock.acquire", name="job")
        owner.call("keyspace.drop", name="locks", id=refusal.value.hint.split()[-1])
        assert owner.call("lock.acquire", name="job")["fence"] > 0


def test_narrow_grant_cannot_spoil_a_bridge(daemons: Daemons) -> None:
    """A grant of a prefix allows writes to a bridge's default keyspace only once that exists."""
    node, names = daemons("a").start(), ("files", "sql", "sql/app.db")
    with node.connect() as owner, node.connect() as user:
        grants = (f"write --keyspace {name} --prefix shop/" for name in (*names, "redis"))
        user.call("auth.login", password=add_user(owner, "shop", *grants))
        for name in names:
            for method, params in WRITES.items():
                with pytest.raises(PeernodeError, match="without the grant"):
                    user.call(method, keyspace=name, **params)
            owner.create_keyspace(name, "manual")
            user.put("shop/x", b"1", keyspace=name)
        user.put("shop/x", b"1", keyspace="redis")
