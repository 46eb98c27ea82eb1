"""Members ride out the outages that their network profiles allow. The long run uses the profiles' own times."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from operator import ne
from pathlib import Path
from typing import Any

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..bridges.keep import write
from ..bridges.running import pause_for
from ..harness.nat import Internet

HUBS = ["hub", "hub2", "hub3"]
REMOTE = ["hub4", "a"]
"""The members that have the profile. The first can be dialed, and the second is behind NAT."""
OUTAGES = [
    # This outage leaves time for a busy machine to restore the network.
    pytest.param(("--network", "wan", "--dead-after", "5s"), 3.0, id="short"),
    pytest.param(("--network", "wan"), 15.0, id="wan", marks=pytest.mark.long),
    pytest.param(("--network", "metered"), 120.0, id="metered", marks=pytest.mark.long),
]
APPLICATION = ("sh", "-c", 'echo $$ >>"$0"; exec sleep 900')
"""A command that appends its process id to the file that follows it."""


@contextmanager
def outage(net: Internet) -> Iterator[None]:
    """Silently drop all packets from and to the remote members during the block."""
    chains = "; ".join(
        f"add chain inet outage {it} {{ type filter hook {it} priority 0; policy drop; }}"
        for it in ("prerouting", "postrouting")
    )
    edges = [net.hosts["hub4"], net.routers["a"]]
    for edge in edges:
        edge.run(f"nft 'add table inet outage; {chains}'")
    yield
    for edge in edges:
        edge.run("nft delete table inet outage")


def registered(net: Internet) -> list[str]:
    with net["hub"].connect() as hub:
        return [it for it in REMOTE if hub.get(f"up/{it}") is not None]


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("options", "outage_s"), OUTAGES)
def test_outage_is_a_death_only_after_the_profiles_time(
    net: Internet, options: tuple[str, ...], outage_s: float
) -> None:
    """An allowed outage loses no member, registration, lock or `sql keep` application. A lasting one is a death."""
    net.start(*HUBS)
    for name in REMOTE:
        net.spawn(name, *options)
    net.await_alive()
    with net["hub"].connect() as hub:
        for keyspace in ("locks", *(f"sql/{it}.db" for it in REMOTE)):
            hub.create_keyspace(keyspace, "coordinated", voters=HUBS)
        token = hub.token()
    pid_files = [net.home / f"{name}.{kind}" for name in REMOTE for kind in ("lock", "keep")]
    with ExitStack() as stack:
        for name in REMOTE:
            client = stack.enter_context(net[name].connect())
            client.get("any", after=token)
            stack.enter_context(client.register(f"up/{name}", "1"))
            write(file := net.home / f"{name}.db", "PRAGMA journal_mode=WAL; CREATE TABLE t (a)")
            for kind, words in (("lock", ("lock", name)), ("keep", ("sql", "keep", str(file)))):
                command = (*words, "--", *APPLICATION, str(net.home / f"{name}.{kind}"))
                stack.enter_context(net.background(name, *command))
        wait_until(lambda: all(it.exists() and it.read_text() for it in pid_files), what="the applications")
        wait_until(lambda: registered(net) == REMOTE, what="the registrations")
        pids = [it.read_text() for it in pid_files]
        # The outage may begin at any time between two renewals.
        wait_until(lambda: sum(it["ttl_ms"] > 2000 * outage_s for it in leases(net)) == 4, what="long leases")

        with outage(net):
            pause_for(outage_s)
            assert registered(net) == REMOTE
            before = leases(net)
        net.await_alive()
        wait_until(
            lambda: all(map(ne, leases(net), before, strict=False)), outage_s + DEADLINE_S, "the renewals"
        )

        assert net.deaths() == []
        assert [it["fence"] for it in leases(net)] == [it["fence"] for it in before]
        assert [it.read_text() for it in pid_files] == pids
        assert all(Path("/proc", it.strip()).exists() for it in pids)
        # The death of a site takes 10 s even without a profile, which is too long for the short case.
        dying = REMOTE[:1] if "--dead-after" in options else REMOTE
        with outage(net):
            wait_until(lambda: not {*dying} & {*registered(net)}, 2 * outage_s + DEADLINE_S, "the deaths")
            net.await_states("hub", dict.fromkeys(dying, "dead"))


@pytest.mark.long
def test_default_lease_follows_the_profile_of_the_only_hub(net: Internet) -> None:
    """Two `lan` sites need their `wan` hub for every majority, so `lock` and `sql keep` tolerate its outage."""
    net.spawn("hub", "--network", "wan")
    net.start("a", "b")
    with net["a"].connect() as site:
        assert site.acquire("job", wait=DEADLINE_S).ttl_s == 40
        assert site.info()["outage_ms"] == 15_000


def leases(net: Internet) -> list[dict[str, Any]]:
    with net["hub"].connect() as hub:
        return [json.loads(it.value) for it in hub.scan("", keyspace="locks")]
