"""A takeover while a node that holds a part of the predecessor's versions is away."""

import pytest

from .conftest import on_member_and_leaf
from .simulation import KEYSPACE, read, simulated

pytestmark = pytest.mark.fast


def images(node):
    return [it.key for it in node.scan(b"image/", keyspace=KEYSPACE, damaged=[])]


def test_an_upload_whose_image_is_lost_is_reported_and_does_not_prevent_the_reuse_of_keys():
    """The report names the command that ends it."""
    with simulated() as simulation:
        old, hq = simulation.shop, simulation.offices[0]
        old.write()
        simulation.end()
        whole = images(hq.node)
        old.write(size=30_000)
        old.run()
        simulation.deliver(old, hq, lambda missing: [it for it in missing if isinstance(it, bytes)])
        (lost,) = {*images(hq.node)} - {*whole}
        old.kill()
        old.node.boot(hq.node.disk())
        new = simulation.add_shop("new")
        simulation.sync()
        new.recover()
        for _ in range(3):
            new.write()
            simulation.settle(new)
        (own,) = {*images(hq.node)} - {lost}
        assert own.startswith(b"image/t") and own.count(b"-") == 1
        (problem,) = new.problems
        assert f"peernode del {lost.decode()} -k {KEYSPACE}" in problem
        simulation.delete_record(hq, lost)
        simulation.settle(new)
        assert new.problems == []


@on_member_and_leaf
def test_sales_that_only_an_absent_hub_holds_are_saved_when_it_returns():
    """The version that they continue stays in the cluster meanwhile."""
    with simulated() as simulation:
        old, (hq, lab) = simulation.shop, simulation.offices
        for _ in range(2):
            old.write()
            simulation.end()
        new = simulation.add_shop("new")
        simulation.sync()
        new.recover()
        hq.node.is_online = new.node.is_online = False
        old.write()
        old.run()
        simulation.sync()
        old.kill()
        old.node.is_online = lab.node.is_online = False
        hq.node.is_online = new.node.is_online = True
        for size in (40, 10_000, 40_000):
            new.write(size=size)
            simulation.settle(new)
            assert hq.content == read(new.path)
        lab.node.is_online = True
        simulation.settle(new)
        assert new.saved_versions() == [read(old.path)]
        new.write(size=200_000)
        simulation.end(new)
        assert len(images(hq.node)) == 1
