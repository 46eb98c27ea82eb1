"""A cluster of real daemons to which faults are applied, and which records in a `Truth` what was done to it."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from itertools import count, product
from pathlib import Path
from typing import Any, NamedTuple

from peernode.client import Client, PeernodeError

from ...integration.net.certificates import client_context
from ...waiting import DEADLINE_S, wait_until
from ..harness import old_releases
from ..harness.daemons import Daemon, Daemons, daemons_in, environment
from ..harness.full_disk import small_disk
from ..redis.servers import free_port
from .truth import KEYSPACES, SHARDED, Batch, Truth

SHARDS = 4
BATCH_KEYS = 24
SMALL_DISK_MIB = 2
JOIN_DELAY_MS = 700
"""Delays each of the round trips between the admission of a node and its first sync."""


class Copy(NamedTuple):
    """A copy of a member's data directory, and the number of batches that had been written when it was made."""

    name: str
    directory: Path
    batches: int


class Node:
    """A daemon that keeps its addresses and options across restarts, and across the loss of its directory."""

    def __init__(self, daemon: Daemon, zone: str) -> None:
        self.daemon, self.zone = daemon, zone
        self.listen = self.address = f"127.0.0.1:{free_port()}"
        self.http_port, self.redis_port = free_port(), free_port()
        self.options: list[str] = []
        self.prefix: tuple[str, ...] = ()
        self.late_ms: dict[str, int] = {}
        self.has_tls = False

    def spawn(self) -> None:
        ports = ("--http", f"127.0.0.1:{self.http_port}", "--redis", f"127.0.0.1:{self.redis_port}")
        own = ("--tag", f"zone={self.zone}", "--advertise", self.address)
        self.daemon.launch(*ports, *own, *self.options, listen=self.listen, prefix=self.prefix)

    def is_ready(self) -> bool:
        """Return whether `/readyz` succeeds."""
        address = ("127.0.0.1", self.http_port)
        connection = (
            HTTPSConnection(*address, timeout=DEADLINE_S, context=client_context())
            if self.has_tls
            else HTTPConnection(*address, timeout=DEADLINE_S)
        )
        with closing(connection):
            connection.request("GET", "/readyz")
            with connection.getresponse() as response:
                assert response.status in (200, 503), response.read()
                return response.status == 200

    def answers(self) -> bool:
        """Return whether the daemon serves its socket and its HTTP port."""
        assert self.daemon.process is not None
        assert self.daemon.process.poll() is None, f"{self.daemon.name} ended: {self.daemon.log.read_text()}"
        with suppress(PeernodeError, OSError), self.daemon.connect() as client:
            self.is_ready()
            return bool(client.status())
        return False


class Testbed:
    """The members a, b and c, started from one secret. a and b hold the sharded keyspace, and c forwards to them.

    Parameters called `names` take one letter for each member, as in `stop("ab")`.
    """

    __test__ = False

    def __init__(self, daemons: Daemons, mounts: ExitStack, resources: ExitStack) -> None:
        self.daemons, self.home, self._mounts, self.resources = daemons, daemons.home, mounts, resources
        self.truth = Truth(replicas={"a", "b"})
        self.nodes: dict[str, Node] = {}
        self.unasked: set[str] = set()
        """The running members whose claims are not judged."""
        self.password_file = self.home / "password"
        """If this file exists, keys are read and saved as its user, and not as the owner of the socket."""
        self.coordinated: list[str] = []
        """The keyspaces with voters that are in use."""
        self._numbers = count(1)
        for name, zone in (("a", "eu"), ("b", "eu"), ("c", "us")):
            self.add(name, zone)

    # Setting up

    def add(self, name: str, zone: str = "us") -> Node:
        """Define a member, without starting it."""
        node = self.nodes[name] = Node(self.daemons(name), zone)
        self.truth.members.add(name)
        self.truth.down.add(name)
        return node

    def use_small_disk(self, name: str) -> None:
        self._mounts.enter_context(small_disk(self.nodes[name].daemon.directory, SMALL_DISK_MIB))

    def use_release(self, name: str, commit: str) -> None:
        try:
            code = old_releases.code_of(commit, self.home / "release")
        except old_releases.NoHistory as missing:
            old_releases.skip(missing)
        self.nodes[name].prefix = ("env", f"PYTHONPATH={code}")

    def start_from_secret(self) -> None:
        """Start all members with the same secret, and wait until they have formed a cluster."""
        secret = self.home / "secret"
        self.daemons.command("secret", "create", str(secret), "--new-key", f"{secret}.key").check_returncode()
        seeds = ",".join(it.address for it in self.nodes.values())
        for node in self.nodes.values():
            node.options += ["--secret-file", str(secret), "--expect", str(len(self.nodes)), "--seed", seeds]
        self.start(self.nodes)
        self.await_ready(self.nodes)
        if not self.truth.hub:  # sites link on demand
            self.daemons.await_links()
        wait_until(
            lambda: all(self.alive(it) >= {*self.nodes} for it in self.nodes), what="all member records"
        )

    def form(self) -> None:
        """Start the cluster, create the keyspaces, and write keys that every later claim must account for."""
        self.start_from_secret()
        self.insist("a", lambda it: it.create_keyspace("plain"))
        self.insist("a", lambda it: it.create_keyspace(SHARDED, shards=SHARDS, replicas=2, on="zone=eu"))
        self.await_placement()
        self.write("abc")
        self.settle()

    def admit_without_sync(self, names: str, through: str) -> None:
        """Let new nodes join through a member, and kill each as soon as it has its certificate."""
        for name in names:
            node = self.add(name)
            node.options, node.late_ms = ["--seed", self.nodes[through].address], {through: JOIN_DELAY_MS}
            self._apply_faults(name)
            node.spawn()
        waiting = [self.nodes[name] for name in names]

        def kill_admitted() -> bool:
            for node in [it for it in waiting if "daemon.started" in it.daemon.log.read_text()]:
                assert (node.daemon.directory / "chain.pem").exists()
                node.daemon.kill()
                node.late_ms = {}
                waiting.remove(node)
            return not waiting

        wait_until(kill_admitted, what="the admissions")

    # Processes and directories

    def start(self, names: Iterable[str]) -> None:
        """Start members, and wait until they answer. They need not be ready."""
        for name in names:
            self._apply_faults(name)
            self.nodes[name].spawn()
        for name in names:
            wait_until(self.nodes[name].answers, what=f"{name} to answer")
        self.truth.down -= {*names}
        self.truth.restarted |= {*names}
        self.truth.spread()

    def stop(self, names: Iterable[str]) -> None:
        for name in names:
            assert self.nodes[name].daemon.terminate() == 0
            self.truth.left.add(name)
            self.truth.down.add(name)

    def kill(self, names: Iterable[str]) -> None:
        for name in names:
            self.nodes[name].daemon.kill()
            self.truth.down.add(name)

    def pause(self, name: str) -> None:
        os.kill(self.nodes[name].daemon.pid, signal.SIGSTOP)
        os.waitpid(self.nodes[name].daemon.pid, os.WUNTRACED)
        self.truth.down.add(name)

    def resume(self, name: str) -> None:
        os.kill(self.nodes[name].daemon.pid, signal.SIGCONT)
        self.truth.down.remove(name)
        self.truth.spread()

    def erase(self, name: str) -> None:
        """Delete the data directory of a member that is down."""
        shutil.rmtree(self.nodes[name].daemon.directory)
        self.truth.roll_back(name, 0)
        self.truth.former.append(name)

    def forget_former(self) -> None:
        """Remove the identities that were lost with their directories, as the manual tells an operator to."""
        while self.truth.former:
            name = self.truth.former.pop()
            self.insist("c", lambda it, name=name: it.call("cluster.forget", name=name))

    def force_voters(self) -> None:
        """Appoint new voters, as the manual tells an operator to after a majority of them has lost its votes."""

        def refusal(keyspace: str) -> object:
            result = self.command("b", "keyspace", "voters", keyspace, "a,b,c", "--force")
            return result.returncode and result.stderr

        for keyspace in self.coordinated:
            await_none(partial(refusal, keyspace), f"new voters of {keyspace}")

    def copy(self, name: str) -> Copy:
        """Copy the data directory of a member that is down."""
        target = self.new_path("copy")
        subprocess.run(["cp", "-a", self.nodes[name].daemon.directory, target], check=True)
        return Copy(name, target, len(self.truth.batches))

    def restore(self, copy: Copy) -> None:
        """Replace the data directory of a member that is down with an earlier copy."""
        directory = self.nodes[copy.name].daemon.directory
        shutil.rmtree(directory)
        copy.directory.rename(directory)
        self.truth.roll_back(copy.name, copy.batches)
        self.truth.copied.add(copy.name)

    def move_to_zone(self, name: str, zone: str) -> None:
        self.nodes[name].zone = zone
        self.insist(name, lambda it: it.set_tags({"zone": zone}))
        self.truth.replicas = {name for name, it in self.nodes.items() if it.zone == "eu"}

    # The network

    def cut(self, names: str, others: str) -> None:
        """Drop all packets between each of `names` and each of `others`."""
        self._set_cuts(self.truth.cuts | {frozenset(it) for it in product(names, others)})

    def cut_link(self, name: str, other: str) -> None:
        """Drop all packets between two members, once no third member would relay their traffic.

        Links are relayed if one end is behind NAT. On a busy machine, a member whose probes have timed out counts as
        such until the next probe succeeds, which the cut would prevent.
        """

        def behind_nat() -> set[str]:
            members = (it for asked in (name, other) for it in self.insist(asked, Client.members))
            return {it["name"] for it in members if it.get("behind_nat")} & {name, other}

        await_none(behind_nat, "both members to be dialed")
        self.cut(name, other)

    def heal(self, names: str = "", others: str = "") -> None:
        """Undo `cut` for these members, or for all."""
        self._set_cuts(self.truth.cuts - {frozenset(it) for it in product(names, others)} if names else set())

    def delay(self, name: str, other: str, late_ms: int) -> None:
        """Delay the traffic between two members in both directions."""
        for receiver, sender in ((name, other), (other, name)):
            self.nodes[receiver].late_ms[sender] = late_ms
            self._apply_faults(receiver)

    def _set_cuts(self, cuts: set[frozenset[str]]) -> None:
        self.truth.cuts = cuts
        for name in self.nodes:
            self._apply_faults(name)
        self.truth.spread()

    def _apply_faults(self, name: str) -> None:
        node = self.nodes[name]
        deaf_to = [it.address for other, it in self.nodes.items() if {name, other} in self.truth.cuts]
        late_ms = {self.nodes[other].address: ms for other, ms in node.late_ms.items() if ms}
        node.daemon.faults.write_text(json.dumps({"deaf_to": deaf_to, "late_ms": late_ms}))
        if name in self.truth.running:
            self.call(name, "faults.reload")

    # Keys

    def write(
        self, names: Iterable[str], keyspaces: Iterable[str] = KEYSPACES, *, exceeds_small_disk: bool = False
    ) -> None:
        """Write a batch of new keys to each keyspace through each member, and retry until it is acknowledged."""
        truth = self.truth
        value = b"v" * ((SMALL_DISK_MIB << 20) // (BATCH_KEYS - 1) if exceeds_small_disk else 1)
        for name, keyspace in product(names, keyspaces):
            number = next(self._numbers)
            keys = frozenset(f"{number}-through-{name}/{it}" for it in range(BATCH_KEYS))
            for part in ([it] for it in keys) if exceeds_small_disk else [keys]:
                items = dict.fromkeys(part, value)
                self.insist(name, lambda it, items=items, to=keyspace: it.put_many(items, keyspace=to))
            acceptors = {name} if name in truth.stores(keyspace) else truth.reached_by(name) & truth.replicas
            if keyspace == SHARDED and name in truth.restarted:  # it forwards until its replicas have started
                acceptors = truth.reached_by(name) & truth.replicas
            truth.batches.append(Batch(keyspace, keys, acceptors, set(acceptors), set(), exceeds_small_disk))
        truth.restarted.clear()
        truth.spread()

    def settle(self) -> None:
        """Wait until the running members have all writes on their disks."""
        truth = self.truth

        def lagging() -> list[object]:
            peers = (peer for name in truth.running for peer in self.call(name, "sync.status")["peers"])
            return [name for name in truth.running if self.lacks(name)] + [
                it for it in peers if it["state"] == "alive" and (it["ahead"] or it["behind"])
            ]

        await_none(lagging, "all writes to arrive")
        for batch in truth.batches:
            batch.certain = truth.stores(batch.keyspace) & truth.running
            batch.possible, batch.acceptors = set(batch.certain), set(batch.certain)
        truth.restarted.clear()

    def listing(self, name: str, keyspace: str) -> set[str] | None:
        """Return the keys that a member lists or names as damaged, or None if it refuses."""
        damaged: list[bytes] = []
        with suppress(PeernodeError), self.connect_as_user(name) as client:
            keys = [it.key for it in client.scan(keyspace=keyspace, damaged=damaged)]
            return {it.decode() for it in keys + damaged}
        return None

    def lacks(self, name: str) -> list[str]:
        """Return the keyspaces of which a member does not list every acknowledged key."""
        return [it for it in KEYSPACES if self.truth.keys(it) - (self.listing(name, it) or set())]

    # Asking

    def connect_as_user(self, name: str) -> Client:
        socket = self.nodes[name].daemon.directory / "sock"
        password = self.password_file.exists() and self.password_file.read_text()
        return Client(socket, timeout_s=DEADLINE_S, password=password)

    def call(self, name: str, method: str, /, **params: object) -> Any:
        with self.nodes[name].daemon.connect() as client:
            return client.call(method, **params)

    def insist[T](self, name: str, request: Callable[[Client], T]) -> T:
        """Repeat a request to a member until it succeeds, and return its result."""
        results: list[T] = []

        def attempt() -> PeernodeError | None:
            try:
                with self.nodes[name].daemon.connect() as client:
                    results.append(request(client))
            except PeernodeError as error:
                return error
            return None

        await_none(attempt, f"{name} to accept a request")
        return results[0]

    def command(
        self, name: str, *arguments: object, as_user: bool = False
    ) -> subprocess.CompletedProcess[str]:
        """Run a `peernode` command against one member."""
        has_user = as_user and self.password_file.exists()
        login = {"PEERNODE_PASSWORD_FILE": str(self.password_file)} if has_user else {}
        return subprocess.run(
            [sys.executable, "-P", "-m", "peernode", "--node", name, *map(str, arguments)],
            capture_output=True,
            text=True,
            env=environment(self.home) | login,
            timeout=2 * DEADLINE_S,
            check=False,
        )

    def alive(self, name: str) -> set[str]:
        """Return the names of the members that a member considers alive."""
        return {it["name"] for it in self.insist(name, Client.members) if it["state"] == "alive"}

    def placement(self, name: str, keyspace: str = SHARDED) -> Any:
        """Return the placement that `keyspace show` reports on a member, or None if it reports none."""
        with suppress(PeernodeError):
            return self.call(name, "keyspace.show", name=keyspace)["placement"]
        return None

    def await_placement(self, keyspace: str = SHARDED) -> None:
        """Wait until all running members report that each shard is on exactly the members that should hold it."""

        def unplaced() -> list[object]:
            placements = [self.placement(name, keyspace) for name in self.truth.running]
            shards = [shard for it in placements for shard in (it["map"] if it else [None])]
            return [
                it for it in shards if not it or (it["state"], {*it["ready"]}) != ("ok", self.truth.replicas)
            ]

        await_none(unplaced, f"the replicas of {keyspace}")

    def await_ready(self, names: Iterable[str]) -> None:
        for name in names:
            wait_until(self.nodes[name].is_ready, what=f"/readyz of {name}")

    def new_path(self, suffix: str) -> Path:
        return self.home / f"{next(self._numbers)}.{suffix}"


@contextmanager
def open_testbed(home: Path, kind: type[Testbed] = Testbed) -> Iterator[Testbed]:
    """Yield a testbed that has not been started. Its daemons are killed before its disks are unmounted."""
    with ExitStack() as mounts, daemons_in(home) as daemons, ExitStack() as resources:
        yield kind(daemons, mounts, resources)


def await_none(obstacle: Callable[[], object], what: str) -> None:
    """Wait until `obstacle` returns nothing. If it never does, fail with what it returned last."""
    last: list[object] = [None]

    def is_gone() -> bool:
        last[0] = None  # a failure of `obstacle` itself has nothing to add
        last[0] = obstacle()
        return not last[0]

    try:
        wait_until(is_gone, what=what)
    except AssertionError as error:
        raise AssertionError(f"{error}: {last[0]}" if last[0] else error) from None


def saved_keys(file: Path) -> dict[str, set[str]]:
    """Return the keys of each keyspace in a backup or an export."""
    keys: dict[str, set[str]] = {it: set() for it in KEYSPACES}
    for line in map(json.loads, file.read_text().splitlines()):
        if "key" in line:
            keys.setdefault(line.get("keyspace", "default"), set()).add(line["key"])
    return keys
