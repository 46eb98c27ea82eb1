"""The rows of the table in which some members cannot be dialed. Their networks stay as they are after the fault.

An address in 127.0.1.0/24 stands for a private one, because nothing listens there. Where only some members can dial
an address, it is a host name that their resolvers answer differently.
"""

import subprocess
import sys

from ...waiting import wait_until
from ..harness.nat import TCP_PROXY
from ..harness.patched_daemon import patched
from ..redis.servers import free_port
from .rows import Moments, fault
from .testbed import Testbed

RESOLVER = """
import socket, time
def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0, original=socket.getaddrinfo):
    name = host.decode() if isinstance(host, bytes) else host or ""
    if name.endswith(".test") and not flags & socket.AI_NUMERICHOST:
        time.sleep({delay_s})
        host = "127.0.0.1" if name.removesuffix(".test") in {reachable!r} else "127.0.1.9"
    return original(host, port, family, type, proto, flags)
socket.getaddrinfo = getaddrinfo
"""
"""Code that answers for the names `MEMBER.test`, without asking any name server."""
SILENT_NAME_SERVER_S = 5.0
"""How long the C library waits for the first name server before it asks the second."""


@fault
def behind_nat(bed: Testbed) -> Moments:
    """Both replicas are sites, and c is their hub."""
    hide(bed, "ab")
    yield from hub_dies(bed, "c")


@fault
def behind_nat_without_a_replica(bed: Testbed) -> Moments:
    """One replica is the hub, and both hosts of the bridges are sites."""
    hide(bed, "ac")
    yield from hub_dies(bed, "b")


@fault
def hub_that_some_cannot_dial(bed: Testbed) -> Moments:
    """The hub has a forwarded port. a is in its office, whose router has no hairpin, and b is a site."""
    hide(bed, "b")
    use_names(bed, "ac", {"a": "a", "b": "c", "c": "ac"})
    bed.nodes["a"].options += ["--seed", bed.nodes["c"].listen]
    yield from hub_dies(bed, "c")
    bed.write("abc")
    yield "the hub has restarted, and a cannot dial the address that it advertises"


@fault
def site_of_two_machines(bed: Testbed) -> Moments:
    """The replicas can dial each other and the hub, which can dial neither."""
    use_names(bed, "ab", {"a": "ab", "b": "ab", "c": ""})
    bed.truth.outsider = "c"
    bed.form()
    bed.cut("c", "ab")
    bed.write("ab")
    bed.write("c", ["default", "plain"])
    yield "the site has lost its uplink"
    bed.heal()
    bed.kill("c")
    bed.write("ab")
    bed.start("c")
    yield "the hub has restarted, and must wait until the site dials it"


@fault
def tcp_proxy(bed: Testbed) -> Moments:
    """The hub accepts its connections through a proxy, which also accepts them while the hub is down."""
    hide(bed, "ab")
    hub = bed.nodes["c"]
    hub.address = f"127.0.0.1:{free_port()}"
    proxy = subprocess.Popen([sys.executable, "-P", TCP_PROXY, hub.address, hub.listen])
    bed.resources.enter_context(proxy)
    bed.resources.callback(proxy.kill)
    yield from hub_dies(bed, "c")
    bed.write("abc")
    bed.pause("a")
    bed.write("bc")
    yield "a is silent, but the proxy acknowledges what the hub sends to it"
    bed.resume("a")


@fault
def slow_name_server(bed: Testbed) -> Moments:
    """The sites know the hub only by its name, and each lookup takes longer than a dial may."""
    hide(bed, "ab")
    use_names(bed, "c", {"a": "c", "b": "c", "c": "c"}, SILENT_NAME_SERVER_S)
    yield from hub_dies(bed, "c")


@fault
def replacement_of_the_only_hub(bed: Testbed) -> Moments:
    """The hub loses its disk. Its successor has the same address, and can dial no member."""
    hide(bed, "ab")
    bed.truth.hub = "c"
    bed.form()
    bed.kill("c")
    bed.erase("c")
    bed.truth.cuts = {frozenset("ab")}
    bed.write("ab", ["default", "plain"])
    yield "the hub is gone"
    bed.truth.cuts = set()
    bed.start("c")
    bed.await_ready("c")
    bed.write("abc")
    yield "the new hub relays between the others"
    bed.forget_former()
    bed.force_voters()


def hide(bed: Testbed, names: str) -> None:
    """Let members advertise addresses that no one can dial, as in `cluster up --behind-nat`."""
    for number, node in enumerate((bed.nodes[it] for it in names), 1):
        node.address = node.listen.replace("127.0.0.1", f"127.0.1.{number}")


def use_names(bed: Testbed, names: str, reachable: dict[str, str], delay_s: float = 0.0) -> None:
    """Let members advertise host names. `reachable` has, for each member, those whose names work there."""
    for name in names:
        bed.nodes[name].address = bed.nodes[name].listen.replace("127.0.0.1", f"{name}.test")
    for name, others in reachable.items():
        bed.nodes[name].prefix = patched(RESOLVER.format(reachable=[*others], delay_s=delay_s))


def hub_dies(bed: Testbed, hub: str) -> Moments:
    """Form a cluster whose other two members reach each other only through `hub`, and kill that for a while."""
    others = sorted(bed.truth.members - {hub})
    bed.truth.hub = hub
    bed.form()
    bed.write("abc")
    yield f"{hub} relays between the others"
    # The check of `leave` has restarted the members. One whose return is still unknown would count as departed.
    wait_until(lambda: all(bed.alive(name) >= bed.truth.members - {name} for name in bed.truth.members))
    bed.kill(hub)
    bed.truth.cuts = {frozenset(others)}
    bed.write(others, ["default", "plain"])
    yield "the hub is dead"
    bed.truth.cuts = set()
    bed.start(hub)
