"""A released node that speaks protocol 5 can share a cluster with a sharded keyspace, but cannot use it."""

import pytest

from peernode.client import PeernodeError

from ..e2e.harness.clusters import value
from ..waiting import wait_until
from . import SCHEMA_5
from .released import released, released_code


@pytest.mark.long
def test_an_old_node_refuses_a_sharded_keyspace_and_ignores_its_rows(daemons, tmp_path_factory):
    """It stores none of the keys, keeps replicating other keyspaces, and prevents further sharded keyspaces."""
    new, old = daemons("new").start(), daemons("old")
    with new.connect() as here:
        here.create_keyspace("big", shards=2, replicas=1)
        wait_until(lambda: here.call("keyspace.show", name="big")["placement"]["state"] == "ok")
        here.put("k", "sharded", keyspace="big")
        here.put("k", "everywhere")
        with released(released_code(SCHEMA_5, tmp_path_factory)):
            old.start("--seed", new.address)
        with old.connect() as there:
            wait_until(lambda: value(there, "k") == b"everywhere")
            wait_until(lambda: "big" in [it["name"] for it in there.keyspaces()], what="the definition")
            with pytest.raises(PeernodeError, match="sharded"):
                there.get("k", keyspace="big")
            with pytest.raises(PeernodeError, match="sharded"):
                there.put("k", "leaked", keyspace="big")
            assert {it["name"] for it in there.keyspaces()} - {"default"} == {"big"}

            there.put("reply", "v")
            wait_until(lambda: here.status()["digest"] == there.status()["digest"])
            assert there.status()["keys"] == 2
            with pytest.raises(PeernodeError, match="old"):
                here.create_keyspace("other", shards=2)
