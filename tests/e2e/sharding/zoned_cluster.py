"""A cluster of real daemons for tests of sharded keyspaces."""

from itertools import count

from peernode.client import Client

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, cut
from ..http.http_client import HttpClient
from .deadlines import PATIENT

ZONES = {"a": "eu", "b": "eu", "c": "us"}


class ZonedCluster:
    """Three members: `a` and `b` are in the zone `eu` and hold the shards, and `c` only forwards."""

    def __init__(self, daemons: Daemons) -> None:
        self.daemons, self._numbers = daemons, count(1)
        self.members: dict[str, Daemon] = {}
        self.http: dict[str, HttpClient] = {}
        for name, zone in ZONES.items():
            seed = ("--seed", self.members["a"].address) if self.members else ()
            member = self.members[name] = daemons(name)
            cut(member)  # enables fault injection
            self.http[name] = HttpClient(member).start("--tag", f"zone={zone}", *seed, prefix=PATIENT)
        daemons.await_links()
        self.clients = self.a, self.b, self.c = [member.connect() for member in self.members.values()]
        wait_until(lambda: len(self.a.members()) == len(ZONES), what="all member records")

    def create(self, shards: int = 8, replicas: int = 1) -> str:
        """Create a keyspace on the zone `eu`, wait until all members report it as `ok`, and return its name."""
        name = f"sharded{next(self._numbers)}"
        self.a.create_keyspace(name, shards=shards, replicas=replicas, on="zone=eu")
        wait_until(
            lambda: all(is_placed(client, name) for client in self.clients), what=f"the replicas of {name}"
        )
        return name

    def close(self) -> None:
        for client in self.clients:
            client.close()


def is_placed(client: Client, name: str) -> bool:
    placements = [it["placement"] for it in client.keyspaces() if it["name"] == name]
    return any(placement is not None and placement["state"] == "ok" for placement in placements)
