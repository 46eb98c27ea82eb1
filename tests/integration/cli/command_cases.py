"""For test_all_commands.py: arguments that make each command succeed, find nothing, fail or lack a daemon.

A `{placeholder}` is filled in for each call by the method of `Placeholders` with that name.
"""

import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import count, cycle
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from peernode.client import Client, PeernodeError
from peernode.sandbox.process import spawn

from ...e2e.harness.clusters import Cluster, states
from ...e2e.harness.patched_daemon import patched
from ...waiting import DEADLINE_S, wait_until

PATIENT = patched("""
from functools import partial
from peernode import limits
limits.DISK_SLOW_S = 50.0

from peernode.daemon import serve
serve.Config = partial(serve.Config, silence_s=50.0, stalled_s=50.0, silent_link_close_s=100.0)
""")
"""Keeps `health`, `doctor` and `files verify` from reporting a busy machine's slow syncs and stalled members."""


class CommandCase(NamedTuple):
    """The arguments that lead one command to each outcome. None means that the outcome is not tested."""

    ok: str | None = ""
    not_found: str | None = None
    refused: str | None = None
    target: str = "--node n1"
    missing_target: str = "--node nosuch"
    """Options that select a running daemon and a nonexistent one. Empty if the command needs no daemon."""
    stdin: str = ""

    def lines(self, command: str) -> dict[str, str]:
        """Return the full command line for each outcome."""
        outcomes = {"ok": self.ok, "not found": self.not_found, "refused": self.refused}
        lines = {
            outcome: f"{self.target} {command} {line}"
            for outcome, line in outcomes.items()
            if line is not None
        }
        if self.missing_target:
            lines["no daemon"] = (
                f"{self.missing_target} {command} {self.refused if self.ok is None else self.ok}"
            )
        return lines


LOCAL = ("", "--cluster nosuch")
NO_DAEMON_NEEDED = ("", "")
BAD_DURATION = "--timeout soon"

STREAMS = ("watch", "members watch", "subscribe", "reply", "logs", "cluster logs")
"""Commands that print one JSON document per line, and may log messages before they fail."""
PRINT_ON_FAILURE = ("del", "kv del", "kv erase", "cache del", "request")
"""Commands that print a count or a list even when they fail."""

CASES: dict[str, CommandCase] = {
    "set": CommandCase("k v", None, "{key} v --if-absent"),
    "get": CommandCase("{key}", "nosuch", "{key} --keyspace {long}"),
    "del": CommandCase("{key}", "nosuch", "{key} --if-version 1"),
    "ls": CommandCase("", None, "--after !"),
    "watch": CommandCase(None, None, "nosuch --timeout 50ms"),
    "kv put": CommandCase("k -", None, "{long} v", stdin="v"),
    "kv get": CommandCase("{key}", "nosuch", "{long}"),
    "kv del": CommandCase("{key}", "nosuch", "{long}"),
    "kv ls": CommandCase("k", None, "--limit 0"),
    "kv incr": CommandCase("{word}", None, "k"),
    "kv touch": CommandCase("{key} --ttl 1h", "nosuch --ttl 1h", "{key} --ttl 0"),
    "kv conflicts": CommandCase("", None, "--keyspace {long}"),
    "kv resolve": CommandCase("{undecided} v --keyspace notes", "nosuch v --keyspace notes", "{key} v"),
    "kv history": CommandCase("", None, "--since soon"),
    "kv recover": CommandCase("{replaced}", "nosuch", "k --prefix"),
    "kv erase": CommandCase("{replaced}", "nosuch", "k --keyspace notes"),
    "kv retain": CommandCase("kept/ 1d", None, "kept/"),
    "kv export": CommandCase("{new_file}", None, "{file}/below"),
    "kv import": CommandCase("{file}", None, "{new_file}"),
    "keyspace create": CommandCase("{word}", None, "bank --policy lww"),
    "keyspace ls": CommandCase(),
    "keyspace show": CommandCase("bank", None, "{long}"),
    "keyspace locate": CommandCase("{sharded} k", None, "bank k"),
    "keyspace rebalance": CommandCase("{sharded}", None, "bank"),
    "keyspace voters": CommandCase("bank", None, "bank nosuch"),
    "keyspace primary": CommandCase("stock", None, "bank"),
    "keyspace keep": CommandCase("{keyspace}", "nosuch --id 0000000000000000", "bank"),
    "keyspace drop": CommandCase("{keyspace}", "nosuch --id 0000000000000000", "bank"),
    "keyspace vouch": CommandCase(None, None, ""),
    "cache put": CommandCase("k v", None, "{long} v"),
    "cache get": CommandCase("{cached}", "nosuch", "{long}"),
    "cache del": CommandCase("{cached}", "nosuch", ""),
    "cache invalidate": CommandCase("{cached}", None, ""),
    "cache clear": CommandCase(),
    "cache stats": CommandCase(),
    "txn": CommandCase("--keyspace bank --set k=v", None, "--keyspace bank --if-absent k --set k=v"),
    "txn -": CommandCase(
        "--keyspace bank", None, "--keyspace nosuch", stdin='{"writes": [{"key": "k", "value": "v"}]}'
    ),
    "txn list": CommandCase(),
    "txn show": CommandCase("{txid}", "{other_txid}", "nonsense"),
    "lock": CommandCase("{word} -- true", None, "{held} --wait 0s -- true"),
    "queue put": CommandCase("full data", None, "a/b data"),
    "queue work": CommandCase("empty --until-empty -- true", None, "empty -- nosuch"),
    "queue ls": CommandCase("full", None, "--failed"),
    "queue retry": CommandCase("full --all", "full nosuch", "full"),
    "queue purge": CommandCase("full", None, "a/b"),
    "register": CommandCase("{word} up -- true", None, "{word} -- nosuch"),
    "catalog": CommandCase("", None, "not_a_label"),
    "files keep": CommandCase(None, None, "{new_file} -- nosuch"),
    "files status": CommandCase("", None, BAD_DURATION),
    "files verify": CommandCase(
        "{empty_directory} --keyspace {files_keyspace}", None, "{empty_directory} --keyspace bank"
    ),
    "files history": CommandCase(None, "{empty_directory}", "{file}", missing_target=""),
    "files recover": CommandCase(
        None, "{empty_directory}", "{empty_directory} --before soon", missing_target=""
    ),
    "sql keep": CommandCase(None, None, "{new_file} -- nosuch"),
    "sql sync": CommandCase(None, None, "{database} --table nosuch"),
    "sql status": CommandCase("", "{database}", "{file}"),
    "sql verify": CommandCase(None, "{database}", "{file}"),
    "sql history": CommandCase(None, "{database}", "", *NO_DAEMON_NEEDED),
    "sql recover": CommandCase(None, "-k nosuch --to {new_file}", "-k nosuch --to {file}", missing_target=""),
    "sql conflicts": CommandCase(None, "{database}", "{file}", *NO_DAEMON_NEEDED),
    "sql resolve": CommandCase(None, "{database} 00 --take kept", "{file} 00 --take kept"),
    "sql unsync": CommandCase(None, "{database}", "{file}", *NO_DAEMON_NEEDED),
    "invite": CommandCase("", None, "--uses 0"),
    "join": CommandCase("127.0.0.1:1", None, ""),
    "members": CommandCase("", None, "--state daed"),
    "leaf list": CommandCase("", None, "--away soon"),
    "members watch": CommandCase(None, None, "--timeout 50ms"),
    "tags": CommandCase("", None, BAD_DURATION),
    "tags set": CommandCase("zone=a", None, "zone"),
    "tags rm": CommandCase("{tag}", "nosuch", BAD_DURATION),
    "ticket create": CommandCase("", None, "--uses 0"),
    "ticket list": CommandCase(),
    "ticket revoke": CommandCase("{ticket}", "0000000000000000", "nonsense"),
    "user add": CommandCase("{word}", None, "default"),
    "user remove": CommandCase("{user}", "nosuch", "default"),
    "user grant": CommandCase("{user} read --keyspace bank", "nosuch read --status", "{user} read"),
    "user ungrant": CommandCase("{user} read --status", "{user} admin --status", "{user} read --prefix a"),
    "user password": CommandCase("{user}", "nosuch", "{user} --from-file {file}"),
    "user revoke": CommandCase("{credential}", "{user} 0000000000000000", "default 0000000000000000"),
    "user list": CommandCase(),
    "user show": CommandCase("{user}", "nosuch"),
    "user log": CommandCase(),
    "secret create": CommandCase("{new_file} --new-key {new_file}", None, "{new_file}", *NO_DAEMON_NEEDED),
    "secret retire": CommandCase("a" * 52, "aaaaaaaa", "{file}"),
    "publish": CommandCase("topic data", None, "{long} data"),
    "subscribe": CommandCase("{heard} --replay --count 1", None, "{word} --timeout 50ms"),
    "request": CommandCase("{answered} --want 1", None, "{word} --timeout 50ms"),
    "reply": CommandCase("{asked} --count 1 -- echo hello", None, "{word} --timeout 50ms -- true"),
    "whoami": CommandCase("", None, BAD_DURATION),
    "status": CommandCase("", None, BAD_DURATION),
    "backup": CommandCase("{new_file}", None, "{file}/below"),
    "restore": CommandCase("{file}", None, "{new_file}"),
    "health": CommandCase("", None, BAD_DURATION),
    "ok-to-stop": CommandCase("", None, BAD_DURATION),
    "doctor": CommandCase("", None, BAD_DURATION),
    "logs": CommandCase("--all -n 2", None, "--level loud"),
    "top": CommandCase("--every 10ms", None, "--count 0"),
    "trace": CommandCase("{key}", "nosuch", "{long}"),
    "service": CommandCase("run --name a", None, "get k", *NO_DAEMON_NEEDED),
    "sync status": CommandCase("--keys k", None, BAD_DURATION),
    "sync skip": CommandCase("", None, BAD_DURATION),
    "help": CommandCase("set", None, "nosuch", *NO_DAEMON_NEEDED),
    "version": CommandCase("", None, BAD_DURATION, *NO_DAEMON_NEEDED),
    "completion": CommandCase("bash", None, "cmd", *NO_DAEMON_NEEDED),
    "init": CommandCase("--name {word}", None, "--name n1", *NO_DAEMON_NEEDED),
    "leave": CommandCase("", None, BAD_DURATION, "--node {staying}"),
    "forget": CommandCase("{left}", "nosuch", "n1"),
    "revoke": CommandCase("{forgotten}", "nosuch", "n1 --key {file}"),
    "tunnel": CommandCase(None, None, "--ticket pn1", *NO_DAEMON_NEEDED),
    "run": CommandCase(None, None, "--name n1", *NO_DAEMON_NEEDED),
    "demo": CommandCase(None, None, "--node n1", *NO_DAEMON_NEEDED),
    "cluster up": CommandCase("-n 2", None, "-n 0", *NO_DAEMON_NEEDED),
    "cluster status": CommandCase("", None, BAD_DURATION, *LOCAL),
    "cluster cut": CommandCase("n1 n2 --loss 1%", "n1 nosuch", "n1 n2 --loss 200%", *LOCAL),
    "cluster slow": CommandCase("n1 n2 1ms", "n1 nosuch 1ms", "n1 n2 soon", *LOCAL),
    "cluster partition": CommandCase("n1,n2", "nosuch", "n1 n1", *LOCAL),
    "cluster heal": CommandCase("", "nosuch", BAD_DURATION, *LOCAL),
    "cluster logs": CommandCase("n2", "nosuch", BAD_DURATION, *LOCAL),
    "cluster pause": CommandCase("n2", "nosuch", "", *LOCAL),
    "cluster resume": CommandCase("n2", "nosuch", "", *LOCAL),
    "cluster kill": CommandCase("{running}", "nosuch", "", *LOCAL),
    "cluster restart": CommandCase("n2", "nosuch", "", *LOCAL),
    "cluster down": CommandCase("", None, BAD_DURATION, *NO_DAEMON_NEEDED),
}
"""The cases of each command, in execution order. Commands that stop nodes come last."""


class Placeholders(Mapping[str, str]):
    """Resolves the placeholders in command arguments by creating the keys, files and other objects they name."""

    def __init__(self, cluster: Cluster, directory: Path, formats: int) -> None:
        leaving = [f"n{3 + number}" for number in range(formats)]  # `leave` removes one node for each format
        self._cluster, self._directory = cluster, directory
        with patch(
            "peernode.sandbox.launcher.spawn", lambda command, *rest: spawn([*PATIENT, *command], *rest)
        ):
            cluster.up(2 + formats)
        self.node = cluster.connect("n1")
        self.node.create_keyspace("bank", "coordinated", voters=["n1"])
        self.node.create_keyspace("stock", "primary", voters=["n1"])
        self.node.create_keyspace("notes", "manual")
        self._number = count()
        self._staying, self._left, self._forgotten = (cycle(leaving) for _ in range(3))
        self._ids = {member["name"]: member["id"] for member in self.node.members()}

    def __getitem__(self, name: str) -> str:
        made = getattr(self, name)()
        assert isinstance(made, str)
        return made

    def __iter__(self) -> Iterator[str]:
        raise NotImplementedError

    def __len__(self) -> int:
        raise NotImplementedError

    def word(self) -> str:
        return f"w{next(self._number)}"

    def empty_directory(self) -> str:
        (directory := self._directory / self.word()).mkdir()
        return str(directory)

    def files_keyspace(self) -> str:
        self.node.create_keyspace(name := self.word(), "manual")
        wait_until(lambda: not any(it["behind"] for it in self.node.sync_status()["peers"]))
        return name

    def long(self) -> str:
        return "k" * 5000

    def key(self) -> str:
        self.node.put("key", "v")
        return "key"

    def replaced(self) -> str:
        """Return a key that has an earlier value in the history."""
        for value in ("old", "new"):
            self.node.put("replaced", value, history=True)
        return "replaced"

    def undecided(self) -> str:
        """Return a key with two concurrent versions."""
        key = self.word()
        before = self.node.put(key, "v", keyspace="notes")
        for _ in range(2):
            self.node.put(key, "v", keyspace="notes", context=before)
        return key

    def cached(self) -> str:
        self.node.cache_put("key", "v")
        return "key"

    def tag(self) -> str:
        return next(iter(self.node.set_tags({"key": "v"})))

    def new_file(self) -> str:
        return str(self._directory / f"{self.word()}.jsonl")

    def database(self) -> str:
        """Return the path of an empty file, which is a valid SQLite database."""
        (file := Path(self.new_file())).touch()
        return str(file)

    def file(self) -> str:
        file = Path(self.new_file())
        file.write_text('{"key": "k", "value": "v"}\n')
        return str(file)

    def keyspace(self) -> str:
        made = self.node.create_keyspace(self.word())
        return f"{made['name']} --id {made['id']}"

    def sharded(self) -> str:
        """Return a sharded keyspace that only n1 holds, so that the other nodes are free to leave."""
        self.node.set_tags({"shards": "yes"})
        return self.node.create_keyspace("big", replicas=1, on="shards=yes")["name"]

    def txid(self) -> str:
        with self.node.transaction("bank") as writes:
            writes.put("k", "v")
        assert writes.txid is not None
        return writes.txid

    def other_txid(self) -> str:
        """Return the id of a nonexistent transaction."""
        return f"{self.txid()}ffff"

    def held(self) -> str:
        return self.node.acquire(self.word()).name

    def ticket(self) -> str:
        return str(self.node.call("ticket.create")["id"])

    def user(self) -> str:
        name = self.word()
        self.node.call("user.add", name=name, wait_ms=0)
        self.node.call("user.grant", name=name, level="read", scope="status", wait_ms=0)
        return name

    def credential(self) -> str:
        """Return the name of a user and the id of its password."""
        name = self.user()
        return f"{name} {self.node.call('user.password', name=name, wait_ms=0)['id']}"

    def heard(self) -> str:
        topic = self.word()
        self.node.publish(topic, "data")
        return topic

    def answered(self) -> str:
        """Return a topic on which a background thread replies to one request."""
        topic = self.word()
        events = self.node.subscribe(topic, answers=True)

        def answer() -> None:
            with events:
                if (asked := events.hear(DEADLINE_S)) is not None:
                    events.reply(asked, "hello")

        threading.Thread(target=answer).start()
        return topic

    def asked(self) -> str:
        """Return a topic on which a background thread sends requests until it gets a reply."""
        topic = self.word()

        def ask() -> None:
            with Client(self.node.path) as client, suppress(PeernodeError):
                wait_until(lambda: client.request(topic, want=1))

        threading.Thread(target=ask).start()
        return topic

    def running(self) -> str:
        if self._state("n2") != "running":
            self._cluster.restart(["n2"])
        return "n2"

    def staying(self) -> str:
        return next(self._staying)

    def left(self) -> str:
        name = next(self._left)
        wait_until(lambda: states(self.node).get(name, "left") == "left")
        wait_until(lambda: self._state(name) == "stopped")
        return name

    def forgotten(self) -> str:
        return self._ids[next(self._forgotten)]

    def _state(self, name: str) -> str:
        """Return the state of a node's process, as opposed to its membership state."""
        return next(node["state"] for node in self._cluster.nodes() if node["name"] == name)
