"""Tests of keys that are bound to a client connection, including on a full disk and during startup."""

from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import OwnerDisconnected, Put
from peernode.protocol.limits import CLIENT_EPHEMERAL_KEYS_MAX

from ..fixtures.node import Peer, Rig, outcomes

ONE, OTHER = object(), object()


def put_ephemeral(owner: object, key: bytes = b"k") -> Put:
    return Put("ref", "default", key, b"v", while_alive=True, owner=owner)


def key_exists(rig: Rig) -> bool:
    rig.commit()
    return rig.node.queries.root_store.get("default", b"k", rig.now) is not None


def test_key_is_deleted_when_its_latest_owner_disconnects() -> None:
    """The disconnect of a previous owner does not delete an ephemeral key."""
    rig = Rig().start()
    rig.handle(put_ephemeral(ONE), put_ephemeral(OTHER), OwnerDisconnected(ONE))
    assert key_exists(rig)
    rig.handle(OwnerDisconnected(OTHER))
    assert not key_exists(rig)


def test_failed_write_does_not_transfer_ownership() -> None:
    """An ephemeral key keeps its owner if another connection's write fails to commit."""
    rig = Rig().start()
    rig.handle(put_ephemeral(ONE))
    rig.commit()
    rig.handle(put_ephemeral(OTHER))
    rig.fail()
    rig.handle(OwnerDisconnected(OTHER))
    rig.wait(2)
    assert key_exists(rig)
    rig.handle(OwnerDisconnected(ONE))
    assert not key_exists(rig)


def test_failed_delete_is_retried() -> None:
    """If deleting an ephemeral key fails on a full disk, the delete is retried until there is space."""
    rig = Rig().start()
    rig.handle(put_ephemeral(ONE))
    rig.commit()
    rig.handle(OwnerDisconnected(ONE))
    rig.fail()
    assert key_exists(rig)
    rig.wait(2)
    assert not key_exists(rig)


def test_client_may_disconnect_before_its_write_is_applied() -> None:
    """During startup, an ephemeral write and its owner's disconnect are queued and then applied in order."""
    before = Rig().start()
    before.join(Peer("b"))
    rig = Rig(disk=before.disk, run=2).start()
    rig.handle(put_ephemeral(ONE), OwnerDisconnected(ONE))
    assert len(outcomes(rig.wait(3))) == 1
    assert not key_exists(rig)


def test_ephemeral_keys_per_connection_are_limited() -> None:
    """A connection at its limit of ephemeral keys can still overwrite the keys that it owns."""
    rig = Rig().start()
    rig.handle(*(put_ephemeral(ONE, b"%d" % number) for number in range(CLIENT_EPHEMERAL_KEYS_MAX)))
    rig.commit()
    rig.handle(put_ephemeral(ONE, b"0"), put_ephemeral(ONE), put_ephemeral(OTHER))
    assert [isinstance(it, RequestError) for it in outcomes(rig.commit())] == [False, True, False]
