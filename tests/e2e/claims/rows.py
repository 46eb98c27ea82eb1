"""The rows of the table: the faults under which every claim is asked.

To add a fault, write a generator with the decorator `fault`. It forms the cluster, and yields a description whenever
the claims are to be asked. When it returns, the fault has ended and the operator has done what the manual requires.
A state that would pass in a moment, such as that of a new node, is held by cutting the links that would end it.
The rows with a hub and its sites are in hub_rows.py.
"""

import os
import re
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import product
from unittest.mock import patch

from peernode.client import Client
from peernode.runtime.fault_injection import set_packet_loss

from ...integration.net.certificates import ROOT, Issued, install
from ...release import NEWEST
from ...soak.store_growth import tombstone_gc_prefix
from ...waiting import wait_until
from ..access.users import add_user, login_outcome
from ..harness.daemons import Daemon, environment
from ..harness.full_disk import enlarge, fill_up
from ..harness.patched_daemon import SAME_INODES, patched
from ..harness.suspend import Machine
from ..harness.wrong_clock import Clock
from .testbed import Testbed, await_none
from .truth import SHARDED

Moments = Iterator[str]
Fault = Callable[[Testbed], Moments]

FAULTS: dict[str, Fault] = {}


def fault(function: Fault) -> Fault:
    FAULTS[function.__name__] = function
    return function


# Disk


@fault
def full_disk_on_a_replica(bed: Testbed) -> Moments:
    yield from full_disk(bed, "a", SHARDED)


@fault
def full_disk_without_a_replica(bed: Testbed) -> Moments:
    yield from full_disk(bed, "c", "default")


@fault
def full_disk_is_drained(bed: Testbed) -> Moments:
    directory = bed.nodes["a"].daemon.directory
    bed.use_small_disk("a")
    enlarge(directory, 32)  # large enough to have a reserve
    bed.form()
    bed.stop("a")
    fill_up(directory / "ballast")
    bed.start("a")
    bed.truth.full.add("a")
    bed.write("b", [SHARDED, "default"], exceeds_small_disk=True)
    bed.move_to_zone("c", "eu")
    bed.move_to_zone("a", "us")
    wait_until(lambda: not bed.call("a", "node.status")["shard_replicas"], 90, what="a to hand off")
    bed.truth.spread()
    yield "a has given its shards away, and cannot store what b has accepted"
    enlarge(directory)
    bed.write("a")


def full_disk(bed: Testbed, name: str, keyspace: str) -> Moments:
    bed.use_small_disk(name)
    bed.form()
    bed.truth.full.add(name)
    bed.write("b", [keyspace], exceeds_small_disk=True)
    bed.write("b")
    yield f"{name} cannot store what b has accepted"
    enlarge(bed.nodes[name].daemon.directory)
    bed.write(
        name
    )  # a node that was restarted on the full disk closes its connections when it becomes writable
    wait_until(bed.nodes[name].answers, what=f"{name} to answer")


@fault
def power_cut(bed: Testbed) -> Moments:
    bed.form()
    bed.kill("a")
    bed.write("bc")
    bed.kill("bc")
    bed.start("a")
    bed.write("a")  # a node that restarts alone serves its data
    yield "a is back alone, and lacks the last writes"
    bed.start("c")
    yield "c is back too"
    bed.start("b")
    yield "all are back"


@fault
def damaged_row(bed: Testbed) -> Moments:
    bed.form()
    bed.stop("a")
    keys = damage_rows(bed, "a")
    bed.cut("a", "bc")
    bed.start("a")
    yield "a cannot repair its rows"
    bed.heal("a", "c")
    wait_until(lambda: bed.nodes["c"].daemon.state_of("a") == "alive", what="c to learn that a is back")
    bed.stop("b")
    yield "c depends on the damaged replica"
    bed.heal()
    bed.start("b")
    acknowledge_repair(bed, "a", keys)


@fault
def damaged_row_at_the_source(bed: Testbed) -> Moments:
    bed.form()
    bed.stop("cba")
    keys = damage_rows(bed, "a")
    bed.erase("b")
    bed.start("ab")
    wait_until(lambda: bed.listing("b", "default"), what="b to copy a")
    bed.truth.damaged.add("b")
    bed.truth.filling.add("b")  # a shard is not copied while the only copy of one of its keys is damaged
    yield "b has copied what a can read"
    bed.start("c")
    bed.insist("a", lambda it: it.put(keys[SHARDED], "v", keyspace=SHARDED))  # no intact copy is left
    acknowledge_repair(bed, "ab", keys)
    bed.forget_former()


def acknowledge_repair(bed: Testbed, names: str, keys: dict[str, str]) -> None:
    """Wait until the members can read the damaged keys, and then end the reports that `health` makes of them."""
    for name, (keyspace, key) in product(names, keys.items()):
        assert bed.insist(name, partial(Client.get, key=key, keyspace=keyspace))
    bed.await_placement()  # until then, the read of a shard may have been forwarded
    for name in names:
        bed.command(name, "health", "--seen")
        bed.stop(name)  # a repaired divergence is otherwise reported for a minute
        bed.start(name)


def damage_rows(bed: Testbed, name: str) -> dict[str, str]:
    """Alter one value in an ordinary keyspace and one in a shard of a stopped member. Return their keys."""
    keys = {it: min(bed.truth.keys(it)) for it in ("default", SHARDED)}
    with closing(sqlite3.connect(bed.nodes[name].daemon.directory / "store.sqlite")) as database, database:
        for table, key in zip(("entry", "shard_entry"), keys.values(), strict=True):
            assert database.execute(
                f"UPDATE {table} SET value = x'00' WHERE key = ?", (key.encode(),)
            ).rowcount
    bed.truth.damaged.add(name)
    return keys


# Identity


@fault
def lost_directory(bed: Testbed) -> Moments:
    bed.form()
    bed.kill("a")
    bed.erase("a")
    bed.write("b")
    bed.cut("a", "bc")
    bed.start("a")
    bed.truth.filling.add("a")
    yield "a has nothing"
    bed.heal("a", "c")
    wait_until(lambda: bed.listing("a", "default"), what="a to copy c")
    yield "a has the ordinary keyspaces, but cannot reach the other replica"
    bed.heal()
    bed.await_ready("a")
    bed.forget_former()


@fault
def old_copy(bed: Testbed) -> Moments:
    bed.form()
    bed.stop("a")
    copy = bed.copy("a")
    bed.start("a")
    bed.write("abc")
    bed.settle()
    bed.stop("a")
    bed.restore(copy)
    bed.cut("a", "bc")
    bed.start("a")
    yield "a has compared with no member"
    bed.heal("a", "c")
    wait_until(lambda: bed.listing("a", "default") == bed.truth.keys("default"), what="a to sync with c")
    yield "a has compared with c, but not with the other replica"
    bed.heal()


@fault
def old_copy_of_a_former_replica(bed: Testbed) -> Moments:
    bed.add("d")
    bed.form()
    bed.stop("a")
    copy = bed.copy("a")
    bed.start("a")
    bed.move_to_zone("c", "eu")
    bed.move_to_zone("a", "us")
    bed.await_placement()
    bed.write("bc")
    bed.settle()
    bed.stop("a")
    bed.restore(copy)
    bed.cut("a", "bcd")
    bed.start("a")
    yield "a does not know that its shards have moved"
    bed.heal("a", "d")
    wait_until(lambda: bed.listing("a", "default") == bed.truth.keys("default"), what="a to sync with d")
    yield "a knows, but cannot reach the new replicas"
    bed.heal()


@fault
def old_copy_of_the_cluster(bed: Testbed) -> Moments:
    bed.form()
    bed.stop("ac")
    copies = [bed.copy("a"), bed.copy("c")]
    bed.write("b")
    bed.stop("b")
    copies.append(bed.copy("b"))
    bed.start("abc")
    bed.write("abc")
    bed.settle()
    bed.stop("abc")
    for copy in copies:
        bed.restore(copy)
    bed.start("ac")
    yield "the newest copy has not started"
    assert not any(bed.nodes[it].is_ready() for it in "ac")
    bed.start("b")
    bed.force_voters()


@fault
def cloned_machine(bed: Testbed) -> Moments:
    """A second machine starts from a copy of a replica's disk, and is restarted. In the end it takes over."""
    node = bed.nodes["a"]
    node.prefix = patched(SAME_INODES)
    bed.form()
    bed.stop("a")
    copy = bed.copy("a")
    bed.start("a")
    bed.write("abc")
    bed.settle()
    clone = Daemon(bed.new_path("clone"), "a")
    clone.home.mkdir()
    bed.daemons.all.append(clone)
    for _ in range(2):
        clone.launch("--data-dir", str(copy.directory), prefix=node.prefix)
        assert clone.wait() == 1
    assert any("a is cloned" in it for it in bed.call("a", "node.health")["reasons"])
    bed.write("abc")
    yield "the clone of a has been refused twice"
    bed.command("a", "ok-to-stop", "--wait", "1m").check_returncode()
    bed.stop("a")
    bed.restore(copy)
    bed.start("a")


@fault
def two_new_nodes(bed: Testbed) -> Moments:
    bed.form()
    bed.admit_without_sync("de", through="a")
    bed.nodes["d"].options += ["--seed", bed.nodes["e"].address]
    bed.cut("de", "abc")
    bed.start("de")
    bed.truth.filling |= {"d", "e"}
    wait_until(lambda: "e" in bed.alive("d") and "d" in bed.alive("e"), what="the link of the new nodes")
    bed.unasked = {"a", "b", "c"}  # they may never have had a link to the new nodes
    yield "d and e reach only each other"
    bed.heal()


# Network


@fault
def link_cut_between_replicas(bed: Testbed) -> Moments:
    bed.form()
    yield from cut_replicas(bed)


def cut_replicas(bed: Testbed) -> Moments:
    bed.cut_link("a", "b")
    bed.write("abc")
    yield "the replicas cannot reach each other"
    bed.heal()


@fault
def link_cut_to_a_replica(bed: Testbed) -> Moments:
    bed.form()
    bed.cut_link("a", "c")
    bed.write("abc")
    yield "c reaches only one replica"
    bed.heal()


@fault
def partition_of_a_replica(bed: Testbed) -> Moments:
    bed.form()
    bed.cut("a", "bc")
    bed.write("abc")
    yield "a is alone"
    bed.heal()


@fault
def partition_without_a_replica(bed: Testbed) -> Moments:
    bed.form()
    bed.cut("c", "ab")
    bed.write("ab")
    bed.write("c", ["default", "plain"])
    yield "c is alone"
    bed.heal()


@fault
def slow_link(bed: Testbed) -> Moments:
    bed.form()
    for other in "bc":
        bed.delay("a", other, 400)
    bed.write("cba")
    yield "the writes of a are on their way"
    for other in "bc":
        bed.delay("a", other, 0)


@fault
def no_inbound_connections(bed: Testbed) -> Moments:
    """The member advertises an address that drops all packets, as a NAT router does. That never ends."""
    router = bed.resources.enter_context(socket.create_server(("127.0.0.1", 0)))
    set_packet_loss(router, 100)
    bed.nodes["a"].address = f"127.0.0.1:{router.getsockname()[1]}"
    bed.form()
    bed.write("abc")
    yield "only a can open its links"
    bed.kill("b")
    bed.write("a")
    bed.start("b")
    yield "b has restarted, and must wait until a dials it"


# Interruption


@fault
def slow_catch_up(bed: Testbed) -> Moments:
    start_catch_up(bed, source="a", target="c")
    bed.delay("b", "c", 400)
    bed.heal()
    yield "c fetches a backlog over slow links, after a purge"
    for other in "ab":
        bed.delay(other, "c", 0)


@fault
def broken_catch_up(bed: Testbed) -> Moments:
    start_catch_up(bed, source="a", target="c")
    bed.cut("a", "c")
    bed.delay("a", "c", 0)
    yield "c has a part of the backlog, and has missed a purged delete"
    bed.kill("c")
    bed.start("c")
    yield "c has restarted"
    bed.heal()


@fault
def source_of_a_catch_up_dies(bed: Testbed) -> Moments:
    start_catch_up(bed, source="c", target="a")
    bed.kill("c")
    bed.delay("a", "c", 0)
    bed.heal()
    bed.write("ab")
    yield "a and b have a part of the writes of c, which is dead for good"
    bed.erase("c")
    bed.start("c")
    bed.await_ready("c")
    bed.forget_former()


def start_catch_up(bed: Testbed, source: str, target: str) -> None:
    """Cut c off while the others purge a delete. Return when the target has a part of the source's backlog."""
    for node in bed.nodes.values():
        node.prefix = tombstone_gc_prefix(0, 2.0)
    bed.form()
    bed.cut("c", "ab")
    wait_until(lambda: not bed.call("c", "node.status")["links"], 60, "c to give up its links")
    bed.insist("a", lambda it: (it.put("passing", "v"), it.delete("passing")))
    await_none(lambda: [it for it in "ab" if bed.call(it, "node.status")["markers"]], "the purge")
    bed.insist(source, lambda it: it.put_many((f"backlog/{n}", bytes(40_000)) for n in range(100)))
    if source != "c":
        bed.write(source)
    bed.delay("a", "c", 400)
    bed.heal("a", "c")
    wait_until(lambda: bed.insist(target, lambda it: it.get("backlog/10")), 60, "a part of the backlog")


# Time


@fault
def suspended_member(bed: Testbed) -> Moments:
    machine = Machine(bed.home, "a")
    bed.nodes["a"].prefix = machine.prefix
    bed.form()
    with machine.suspended(bed.nodes["a"].daemon.pid):
        bed.truth.down.add("a")
        bed.write("bc")
        yield "a is asleep"
    bed.truth.down.remove("a")
    bed.truth.spread()
    yield "a has just woken"


@fault
def clock_hours_behind(bed: Testbed) -> Moments:
    yield from stale_clocks(bed, "a", 12 * 3600)


@fault
def clock_in_1970(bed: Testbed) -> Moments:
    yield from stale_clocks(bed, "a", time.time())


@fault
def most_clocks_behind(bed: Testbed) -> Moments:
    yield from stale_clocks(bed, "ab", 12 * 3600)


def stale_clocks(bed: Testbed, names: str, behind_s: float) -> Moments:
    """The members boot with stale clocks after a power cut, and are corrected. The clock of c is synchronized."""
    clocks = {name: Clock(bed.home, name, 0) for name in bed.nodes}
    clocks["c"].synchronize()
    for name, node in bed.nodes.items():
        node.prefix = clocks[name].short_hold_prefix
    bed.form()
    bed.kill(names)
    for name in names:
        clocks[name].set(-behind_s)
    bed.start(names)
    bed.write("abc")
    yield f"the clocks of {names} are behind"
    for name in names:
        clocks[name].synchronize()
    bed.write("abc")
    yield "the clocks have just been corrected"


@fault
def clock_ahead(bed: Testbed) -> Moments:
    yield from fast_clock(bed, off_s=3600)


@fault
def clock_drifts(bed: Testbed) -> Moments:
    yield from fast_clock(bed, drift=0.05)


def fast_clock(bed: Testbed, off_s: float = 0, drift: float = 0) -> Moments:
    """No clock is synchronized, and that of c is fast. The other members stop and restart. Then it is corrected."""
    fast = Clock(bed.home, "c", off_s, drift)
    for name, node in bed.nodes.items():
        node.prefix = (fast if name == "c" else Clock(bed.home, name, 0)).prefix
    bed.form()
    bed.insist("a", lambda it: it.put("session", "v", ttl=1800, keyspace="plain", acks=2))
    bed.stop("b")
    bed.kill("a")
    bed.start("a")
    bed.write("ac", ["default"])
    for name in "ac":
        wait_until(lambda name=name: bed.insist(name, lambda it: it.get("session", keyspace="plain")))
    bed.insist("a", lambda it: it.delete("session", keyspace="plain"))
    yield "b is stopped, and a has restarted beside the fast clock"
    bed.start("b")
    bed.write("abc")
    yield "b has restarted"
    fast.synchronize()
    bed.write("abc")
    yield "the fast clock has just been corrected"


@fault
def time_zones(bed: Testbed) -> Moments:
    for name, zone in zip("abc", ("EST5EDT,M3.2.0,M11.1.0", "IST-5:30", "<+14>-14"), strict=True):
        bed.nodes[name].prefix = ("env", f"TZ={zone}")
    bed.resources.enter_context(patch.dict(os.environ, TZ="<-0930>9:30"))
    bed.form()
    bed.insist("a", lambda it: it.put("zone", "any"))
    for command in (("logs", "--all"), ("trace", "zone"), ("invite",), ("ticket", "list")):
        result = bed.command("a", *command)
        offsets = re.findall(r"\dT[\d:.]+(Z|[+-][\d:]{5})", result.stdout + result.stderr)
        assert set(offsets) == {"-09:30"}, result
    yield from cut_replicas(bed)


# Members


@fault
def stopped_member(bed: Testbed) -> Moments:
    yield from absent_member(bed, bed.stop, bed.start)


@fault
def paused_member(bed: Testbed) -> Moments:
    yield from absent_member(bed, bed.pause, bed.resume)


@fault
def dead_member(bed: Testbed) -> Moments:
    yield from absent_member(bed, bed.kill, bed.start)


def absent_member(bed: Testbed, remove: Callable[[str], None], bring_back: Callable[[str], None]) -> Moments:
    bed.form()
    remove("a")
    bed.write("bc")
    yield "a is away"
    bring_back("a")
    yield "a has just returned"


@fault
def rolling_restart(bed: Testbed) -> Moments:
    form_with_tls_and_users(bed)
    for name in "abc":
        result = bed.command(name, "ok-to-stop", "--wait", "1m")
        assert result.returncode == 0, result.stdout
        bed.stop(name)
        bed.write(sorted(bed.truth.running))
        bed.start(name)
        yield f"{name} has just restarted"


@fault
def rolling_replacement(bed: Testbed) -> Moments:
    """The new members have the names of the old ones, and add `--require-user`. One of the old ones has crashed."""
    use_tls(bed)
    bed.form()
    add_reader(bed)
    for name in "abc":
        (bed.kill if name == "c" else bed.stop)(name)
        bed.erase(name)
        bed.nodes[name].options.append("--require-user")
        bed.start(name)
        bed.await_ready(name)
        for batch in bed.truth.batches:  # that is what ready means
            batch.certain |= {name} & bed.truth.stores(batch.keyspace)
    for name in "abc":
        await_none(partial(reports_of_anonymous_clients, bed, name), "the records of the new members")
    yield "each member was replaced as soon as the previous one was ready"
    bed.forget_former()
    bed.force_voters()


def reports_of_anonymous_clients(bed: Testbed, name: str) -> list[str]:
    return [it for it in bed.call(name, "node.health")["reasons"] if "--require-user" in it]


@fault
def previous_release(bed: Testbed) -> Moments:
    bed.use_release("b", NEWEST)
    bed.unasked = {"b"}
    bed.form()
    bed.write("abc")
    yield "b runs an earlier release"
    yield from cut_replicas(bed)
    bed.stop("b")
    bed.nodes["b"].prefix = ()
    bed.start("b")


# Configuration


@fault
def tls_and_users(bed: Testbed) -> Moments:
    form_with_tls_and_users(bed)
    yield from cut_replicas(bed)


def form_with_tls_and_users(bed: Testbed) -> None:
    use_tls(bed)
    for node in bed.nodes.values():
        node.options.append("--require-user")
    bed.form()
    add_reader(bed)


def use_tls(bed: Testbed) -> None:
    """Give all members a new certificate that lives for one day."""
    server = Issued("server", ROOT, (0, 1))
    certificate, key = install(bed.home, server.pem, server.key_pem)
    for node in bed.nodes.values():
        node.options += [f"--tls-cert={certificate}", f"--tls-key={key}"]
        node.has_tls = True


def add_reader(bed: Testbed) -> None:
    password = bed.insist("a", lambda it: add_user(it, "reader", "read --all-keyspaces"))
    for node in bed.nodes.values():
        wait_until(lambda node=node: login_outcome(node.daemon, password) == "reader", what="the user")
    bed.password_file.touch(0o600)
    bed.password_file.write_text(password)


@fault
def bridges(bed: Testbed) -> Moments:
    bed.form()
    for name in "ac":
        (bed.home / name / "files").mkdir(parents=True)
    (bed.home / "a/files/large").write_bytes(bytes(range(256)) * 8192)
    with closing(sqlite3.connect(bed.home / "a/kept.db")) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x); INSERT INTO t VALUES (1)")
    for name in "ac":
        run_bridge(bed, name, "files", "files")
        run_bridge(bed, name, "sql", "keep", "kept.db", "--ttl", "1m")  # health reports expired leases
        wait_until(lambda: bed.listing("a", "sql/kept.db"), what="the database")
    for path in ("c/files/large", "c/kept.db"):
        wait_until((bed.home / path).exists, what=path)
    yield from cut_replicas(bed)


def run_bridge(bed: Testbed, name: str, *arguments: str) -> None:
    """Run a bridge on a member until the end of the test, in a directory with the name of the member."""
    with bed.new_path("log").open("w") as log:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "peernode", "--node", name, *arguments],
            cwd=bed.home / name,
            env=environment(bed.home),
            stdout=log,
            stderr=log,
        )
    bed.resources.enter_context(process)
    bed.resources.callback(process.kill)
