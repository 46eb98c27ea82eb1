"""Two members with data of every type, and the directory of a leaf that was stolen from them."""

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from peernode.client import Client, TimedOut

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.leaves import add_leaf
from .thief import Thief

SECRET = b"not-for-shop1"
POLICY_OF = {"sales": "lww", "first": "fww", "both": "manual"}
FOREIGN_PREFIXES = (b"a/", b"shop1", b"shop1.", b"shop10", b"shop2/")
"""Prefixes that sort before, next to and after the granted one, `shop1/`."""


class Scene:
    """The leaf `shop1` has been synced and stopped. Every value outside its grants contains `SECRET`."""

    def __init__(self, daemons: Daemons, stack: ExitStack) -> None:
        self.daemons, self.closing = daemons, stack.enter_context
        self.hub, self.other = self.members = list(daemons.start(["hub", "other"]))
        self.owner = stack.enter_context(self.hub.connect())
        for name, policy in POLICY_OF.items():
            self.owner.call("keyspace.create", name=name, policy=policy)
        self.owner.put("tea", "3", keyspace="prices")
        self.owner.put("services/db/1", SECRET)
        self._fill(b"shop1/", b"own")
        for prefix in FOREIGN_PREFIXES[:-1]:
            self._fill(prefix, SECRET)
        grants = [f"write {name} shop1/" for name in (*POLICY_OF, "sql", "local/notes", "bridges")]
        self.leaf = add_leaf(daemons, self.hub, "shop1", "read prices", "write default s", *grants)
        self._fill(FOREIGN_PREFIXES[-1], SECRET)
        for keyspace in ("cards", "local/notes"):
            self.owner.put("shop1/key", SECRET, keyspace=keyspace)
        self.owner.put("last", "1", keyspace="prices")
        # Each range is filled separately, and is unavailable until then.
        for name, key in {**dict.fromkeys(POLICY_OF, "shop1/plain"), "prices": "last"}.items():
            words = ("get", key, "--keyspace", name, "--node", "shop1")
            wait_until(lambda words=words: daemons.command(*words).returncode == 0)
        self.leaf.terminate()
        self.directory = self.leaf.directory
        self.await_other()

    def thief(self, member: Daemon | None = None) -> Thief:
        return self.closing(Thief(self.directory, member or self.hub))

    def await_other(self) -> None:
        """Wait until the second member has all that the hub has."""
        token = self.owner.call("kv.token")["token"]

        def has_caught_up() -> object:
            with suppress(TimedOut), self.other.connect() as node:
                return node.get("tea", keyspace="prices", after=token)

        wait_until(has_caught_up, what="the second member to catch up")

    def _fill(self, prefix: bytes, value: bytes) -> None:
        for keyspace in POLICY_OF:
            self.owner.put(prefix + b"plain", value, keyspace=keyspace)
        self.owner.call("kv.incr", key=prefix + b"counter", keyspace="sales")
        fields = [{"name": b"field", "value": value}]
        self.owner.call("kv.put_members", key=prefix + b"hash", type="hash", members=fields, keyspace="sales")


def outside_grants(node: Client) -> list[object]:
    """Return all keys that the leaf may not write, with their values and versions."""
    items = [it for name in POLICY_OF for it in node.scan(keyspace=name) if not it.key.startswith(b"shop1/")]
    items += [it for name in ("prices", "cards", "local/notes", "bridges") for it in node.scan(keyspace=name)]
    hashes = [node.call("kv.members", key=it + b"hash", keyspace="sales") for it in FOREIGN_PREFIXES]
    return [*items, *node.scan("services/"), *hashes, node.call("user.list")[0]["grants"]]


def new_scene(home: Path) -> Iterator[Scene]:
    with daemons_in(home) as daemons, ExitStack() as stack:
        yield Scene(daemons, stack)
        for member in daemons.all[:2]:
            assert "Traceback" not in member.log.read_text()


@pytest.fixture(scope="package")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    yield from new_scene(tmp_path_factory.mktemp("theft"))


@pytest.fixture
def own_scene(tmp_path: Path) -> Iterator[Scene]:
    """Yield a scene that no other test uses."""
    yield from new_scene(tmp_path)
