"""Clusters whose members all serve Redis and HTTP."""

from collections import Counter

import pytest

from peernode.testing import TemporaryCluster

from ..redis.resp import RespClient


class Nodes(TemporaryCluster):
    """A temporary cluster that knows the roles of its members."""

    def __init__(self, count=3, **options):
        super().__init__(count, redis=True, http=True, **options)
        self.roles()

    def redis(self, name):
        return RespClient(int(self.address(name, "redis").rpartition(":")[2]))

    def roles(self):
        """Wait until all members name one decider, and a backup if there are three. Return them in that order."""

        def agreed():
            seen = Counter((it["decider"], it["backup"]) for it in self.views())
            roles = [name for name in next(iter(seen)) if name]
            return len(seen) == 1 and len(roles) == (2 if len(self.names) > 2 else 1) and roles

        roles = self.wait_until(agreed)
        return [*roles, *(name for name in self.names if name not in roles)]

    def views(self):
        return [self.client(name).status()["conditions"] for name in self.names]


@pytest.fixture(scope="module")
def shared():
    """Three members that the tests of a module share, and must leave connected."""
    with Nodes() as nodes:
        yield nodes


@pytest.fixture
def three():
    with Nodes() as nodes:
        yield nodes
