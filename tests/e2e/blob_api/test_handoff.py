"""`leave` and `keyspace voters` do not give up the only copy of a blob."""

from peernode.client import PeernodeError
from tests.waiting import DEADLINE_S, wait_until

from .content import load, store


def test_only_copy_is_handed_over_first(daemons):
    """Both commands are refused while the other member cannot store chunks, and the node leaves once it can."""
    a, b = daemons.start("ab")
    (b.directory / "chunks").touch()
    with a.connect() as client, b.connect() as other:
        wait_until(
            lambda: is_accepted(client, "keyspace.create", name="c", policy="coordinated", voters=["a"])
        )
        store(client, "c", "k", [b"content"])
        for command in (("keyspace", "voters", "c", "b"), ("leave",)):
            result = daemons.command(*command, "--node", "a", "--timeout", f"{DEADLINE_S}s")
            assert result.returncode != 0 and "has a copy of 1 blob" in result.stderr, result.stderr
        store(client, "default", "after the refusal", [b"more"])
        (b.directory / "chunks").unlink()
        wait_until(lambda: is_accepted(client, "cluster.leave"))
        assert a.wait() == 0
        assert load(other, "default", "after the refusal") == [b"more"]


def is_accepted(client, method, **params):
    try:
        client.call(method, **params)
    except PeernodeError as error:
        assert error.retryable, error
        return False
    return True
