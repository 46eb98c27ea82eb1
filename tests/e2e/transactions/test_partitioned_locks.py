"""Recovery after both sides of a partition have created the `locks` keyspace and granted the same lock."""

import pytest

from peernode.client import Client, Conflict

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, cut


def lock_keyspace_ids(client: Client) -> list[str]:
    """Return the ids of all keyspaces named `locks` that the node knows."""
    return [keyspace["id"] for keyspace in client.keyspaces() if keyspace["name"] == "locks"]


def test_duplicate_lock_keyspaces_are_resolved_after_partition(daemons: Daemons) -> None:
    """After healing, one `locks` keyspace wins automatically, and holders in the other lose their locks.

    The result survives a restart. Each side creates the keyspace as the hint of a minority's error suggests.
    """
    a, b = daemons("a"), daemons("b")
    for daemon in (a, b):
        daemon.faults.write_text("{}")
    a.start()
    b.start("--seed", a.address)
    cut(a, b)
    cut(b, a)
    with a.connect(15) as on_a, b.connect(15) as on_b:
        for client, name in ((on_a, "a"), (on_b, "b")):
            client.create_keyspace("locks", "coordinated", voters=[name])
        (first,), (second,) = lock_keyspace_ids(on_a), lock_keyspace_ids(on_b)
        assert first != second
        early, late = on_a.acquire("job", ttl=2), on_b.acquire("job", ttl=2)
        only_late = on_b.acquire("other", ttl=600)

        for daemon in (a, b):
            cut(daemon)
        for client in (on_a, on_b):
            wait_until(
                lambda c=client: lock_keyspace_ids(c) == [first], what="one keyspace of locks to be left"
            )
            wait_until(lambda c=client: c.health()["healthy"], what="all to be well")
        for client, lost in ((on_b, late), (on_b, only_late)):
            with pytest.raises(Conflict, match="both sides of a network partition"):
                client.renew(lost)
        with pytest.raises(Conflict, match="held on b"):
            on_a.acquire("other")
        taken = on_b.acquire("job", ttl=600, wait=DEADLINE_S)
        assert taken.fence > max(early.fence, late.fence)
        with pytest.raises(Conflict):
            on_a.renew(early)
        on_b.renew(taken)
    b.kill()
    b.start()
    with b.connect() as on_b:
        assert lock_keyspace_ids(on_b) == [first]
        on_b.renew(taken)
