"""Whichever process or path of a shop breaks, the one alert fires and names the cause."""

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from peernode.cli.leaf_list import Patience, problem_text
from peernode.client import PeernodeError

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, cut, daemons_in, environment
from ..harness.forking import PEERNODE
from ..harness.full_disk import fill_up, small_disk
from ..harness.leaves import invite_leaf, start_leaf, ungrant
from ..harness.patched_daemon import patched
from .fleets import database, query
from .prompt_alerts import PROMPT

pytestmark = pytest.mark.timeout(300)

AS_SERVICE = patched("import os\nos.environ['SYSTEMD_EXEC_PID'] = str(os.getpid())")
UNPRIVILEGED = ("setpriv", "--bounding-set=-dac_override,-dac_read_search") if os.geteuid() == 0 else ()
NOTIFY = 'echo "$PEERNODE_MEMBER_NAME $PEERNODE_MEMBER_STATE $PEERNODE_MEMBER_PROBLEM" >>"$0"'
SALES = "CREATE TABLE sale (total); INSERT INTO sale VALUES (1)"
NUMBERS = count(1)


class Machine:
    """A daemon, and the commands that run beside it as services."""

    def __init__(self, daemons: Daemons, name: str, root: Path) -> None:
        self.daemon, self.root, self.name = daemons(name), root, name
        self.commands: dict[str, list[object]] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, service: str, prefix: tuple[str, ...] = ()) -> None:
        self.stop(service)
        line = [*prefix, *AS_SERVICE, *PEERNODE, "--node", self.name, *map(str, self.commands[service])]
        with (self.root / f"{service}.log").open("a") as log:
            self.processes[service] = subprocess.Popen(
                line, env=environment(self.daemon.home), stdout=log, stderr=log
            )

    def stop(self, service: str) -> None:
        if process := self.processes.pop(service, None):
            process.kill()
            process.wait()

    def power_off(self) -> None:
        if self.daemon.process is not None:
            self.daemon.kill()
        for service in list(self.processes):
            self.stop(service)


class Server(Machine):
    """The server of the recipe for shops."""

    def __init__(self, daemons: Daemons, root: Path) -> None:
        super().__init__(daemons, "server", root)
        self.daemons = daemons
        for name in ("shared", "private", "tills"):
            (root / name).mkdir()
        (root / "shared/prices").write_text("1")
        (root / "private/.keep").touch()
        self.commands = {
            "shared": ["files", root / "shared", "-k", "shared"],
            "private": ["files", root / "private", "-k", "private"],
            "tills": ["sql", "keep", root / "tills", "-k", "till/*", "--receive-only"],
        }

    def boot(self) -> None:
        self.daemon.start(listen=self.daemon.address if self.daemon.ready else "127.0.0.1:0", prefix=PROMPT)
        for service in self.commands:
            self.start(service)
        with self.daemon.connect() as node:
            wait_until(lambda: len(list(node.scan(keyspace="bridges"))) == len(self.commands))

    def rows(self, user: str) -> list[dict[str, Any]]:
        with self.daemon.connect() as node:
            return [it for it in node.call("leaf.list", expected=True)["items"] if it["user"] == user]

    def await_row(self, user: str, condition: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        try:
            return wait_until(lambda: [*filter(condition, self.rows(user))], 1.5 * DEADLINE_S)[0]
        except AssertionError as failure:
            failure.add_note(json.dumps([it["site_problems"] for it in self.rows(user)]))
            raise

    @contextmanager
    def watching(self) -> Iterator[Callable[[str], list[str]]]:
        """Run the alert, and yield a function that returns its messages about a site."""
        (mailbox := self.root / f"mail{next(NUMBERS)}").touch()
        self.commands["watch"] = ["members", "watch", "--problems", "2s", "--", "sh", "-c", NOTIFY, mailbox]
        self.start("watch")
        del self.commands["watch"]
        try:
            yield lambda name: re.findall(rf"(?m)^{name} (.*)\n", mailbox.read_text())
        finally:
            self.stop("watch")


class Shop(Machine):
    """A shop of the recipe. `prefixes` has the wrappers of its services."""

    def __init__(self, server: Server, root: Path, user: str, name: str = "") -> None:
        super().__init__(server.daemons, name or user, root)
        self.server, self.user, self.till, self.boots = server, user, root / "till/till.db", 0
        self.prefixes: dict[str, tuple[str, ...]] = {}
        private = ["-k", "private", "--subdirectory", user, "--receive-only"]
        self.commands = {
            "shared": ["files", root / "shared", "-k", "shared", "--receive-only"],
            "private": ["files", root / "private", *private],
            "reply": ["reply", "shop", "--", "sh"],
            "sender": ["sql", "keep", self.till, "-k", f"till/{user}", "--send-only"],
        }
        (server.root / "private" / user).mkdir(exist_ok=True)
        (server.root / "private" / user / "settings").write_text("1")
        grants = "read shared", f"read private {user}/", f"write till/{user}"
        with server.daemon.connect() as node:
            node.create_keyspace(f"till/{user}")
            self.ticket = invite_leaf(server.daemon, user, *grants)
            node.call("user.grant", name=user, level="read", scope="topics", prefix=b"shop")

    def boot(self) -> None:
        """Start the shop. A tag then marks the summaries that were made after its services had started."""
        self.boots += 1
        self.daemon.faults.touch()
        self.daemon.faults.write_text(self.daemon.faults.read_text() or "{}")
        start_leaf(self.daemon, "--ticket", self.ticket, prefix=PROMPT)
        for service in self.commands:
            (self.root / f"{service}.log").unlink(missing_ok=True)
            self.start(service, self.prefixes.get(service, ()))
        wait_until(lambda: all((self.root / f"{it}.log").stat().st_size for it in self.commands))
        with self.daemon.connect() as node, suppress(PeernodeError):  # a full disk stores no tag
            node.call("node.tags", set={"boot": str(self.boots)})

    def open(self) -> None:
        self.till.parent.mkdir(exist_ok=True)
        database(self.till, SALES)
        self.boot()
        self.await_fine()

    def await_fine(self) -> None:
        def is_fine(row: dict[str, Any]) -> bool:
            states = [it["state"] for it in row["bridges"]]
            return self.is_latest(row) and states == ["idle"] * 3 and not row["site_problems"]

        self.server.await_row(self.user, is_fine)
        wait_until(lambda: self.request("true").returncode == 0)

    def is_latest(self, row: dict[str, Any]) -> bool:
        return row["tags"] == {"boot": str(self.boots)} and row["name"] == self.name

    def request(self, script: str, timeout: str = "20s") -> subprocess.CompletedProcess[str]:
        words = "request", "shop", "--to", self.user, "--timeout", timeout, script
        return self.server.daemons.command("--node", "server", *words)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with daemons_in(tmp_path_factory.mktemp("home")) as daemons:
        made = Server(daemons, tmp_path_factory.mktemp("server"))
        try:
            made.boot()
            yield made
        finally:
            made.power_off()


@pytest.fixture
def shop(server: Server, tmp_path: Path) -> Iterator[Shop]:
    made = Shop(server, tmp_path, f"shop{next(NUMBERS)}")
    try:
        yield made
    finally:
        made.power_off()


Action = Callable[[Shop], object]


class Fault(NamedTuple):
    """`cause` is a pattern for the alert's text. `small` names a directory that gets a small disk.

    A fault that `outlasts` a reboot is caused once, and any other again after it. One that `silences` the shop lets
    no new tag through.
    """

    cause: str
    begin: Action
    outlasts: bool = True
    silences: bool = False
    small: Callable[[Shop], Path] | None = None


def signalled(service: str, signum: int) -> Action:
    return lambda shop: shop.processes.get(service, shop.daemon.process).send_signal(signum)


def mistyped(service: str, position: int, word: str) -> Action:
    def begin(shop: Shop) -> None:
        shop.commands[service][position] = word.format(root=shop.root)
        shop.start(service)

    return begin


def unmounted(name: str) -> Action:
    """An empty directory takes the place of the old one."""
    return lambda shop: ((shop.root / name).rename(shop.root / "elsewhere"), (shop.root / name).mkdir())


def missing(name: str) -> Action:
    """A link to a disk that is not there takes the place of the directory."""
    return lambda shop: (
        (shop.root / name).rename(shop.root / "elsewhere"),
        (shop.root / name).symlink_to("/dev/null/x"),
    )


def unreadable(service: str, name: str) -> Action:
    def begin(shop: Shop) -> None:
        shop.prefixes[service] = UNPRIVILEGED
        (shop.root / name).chmod(0)
        shop.start(service, UNPRIVILEGED)

    return begin


def revoked(grant: str) -> Action:
    return lambda shop: ungrant(shop.server.daemon, shop.user, grant.format(shop.user))


def revoke_requests(shop: Shop) -> None:
    with shop.server.daemon.connect() as node:
        node.call("user.ungrant", name=shop.user, level="read", scope="topics", prefix=b"shop")


def hang_responder(shop: Shop) -> None:
    shop.request(f"touch {shop.root}/hung; while kill -0 $PPID; do sleep 1; done", "5s")
    wait_until((shop.root / "hung").exists)
    shop.request("true", "3s")


def fill_prices(shop: Shop) -> None:
    shop.commands["private"][1] = shop.root / "disk/private"
    shop.start("private")
    wait_until((shop.root / "disk/private/settings").exists)
    fill_up(shop.root / "disk/ballast")
    (shop.server.root / "private" / shop.user / "large").write_bytes(os.urandom(300_000))


def fill_store(shop: Shop) -> None:
    fill_up(shop.daemon.directory / "ballast")
    query(shop.till, "INSERT INTO sale VALUES (randomblob(6000000))")


def send_elsewhere(shop: Shop) -> None:
    """The sender works, but on a keyspace of which the server keeps no copy."""
    with shop.server.daemon.connect() as node:
        node.create_keyspace(other := f"tills/{shop.user}")
    invite_leaf(shop.server.daemon, shop.user, f"write {other}")
    shop.commands["sender"][2:5] = database(shop.root / "other.db", SALES), "-k", other
    dismiss(shop, "sender", shop.till)
    shop.start("sender")


def dismiss(shop: Shop, service: str, place: object) -> None:
    shop.stop(service)
    with shop.daemon.connect() as node:
        wait_until(lambda: node.call("bridge.dismiss", place=str(place))["dismissed"])


def uninstalled(service: str, place: str) -> Action:
    return lambda shop: (dismiss(shop, service, place.format(root=shop.root)), shop.commands.pop(service))


def block_copy(shop: Shop) -> None:
    copy = shop.server.root / f"tills/{shop.user}.db"
    wait_until(copy.exists)
    shop.server.stop("tills")
    copy.unlink()
    copy.mkdir()
    shop.server.start("tills")


LABELS = {
    "shared": "files .*shared",
    "private": "files .*private",
    "reply": "reply shop",
    "sender": "sql keep",
}
SIGNALS = {"killed": signal.SIGKILL, "stopped": signal.SIGTERM, "suspended": signal.SIGSTOP}
FAULTS = {
    "a mistyped keyspace of the till": Fault("sql keep.*til/x", mistyped("sender", 4, "til/x")),
    **{
        f"{service} is {how}": Fault(cause, signalled(service, signum), outlasts=False)
        for service, cause in (*LABELS.items(), ("daemon", "away"))
        for how, signum in SIGNALS.items()
    },
    "a mistyped path of the till": Fault("til.db", mistyped("sender", 2, "{root}/till/til.db")),
    "a mistyped keyspace of the prices": Fault("files.*shraed", mistyped("shared", 3, "shraed")),
    "a mistyped subdirectory": Fault(LABELS["private"], mistyped("private", 5, "shpo")),
    "a mistyped topic": Fault("reply", mistyped("reply", 1, "hsop")),
    "a keyspace without a copy": Fault("has no sender", send_elsewhere),
    "an uninstalled sender": Fault("has no sender", uninstalled("sender", "{root}/till/till.db")),
    "uninstalled prices": Fault("no `files` for the keyspace shared", uninstalled("shared", "{root}/shared")),
    "uninstalled private files": Fault(
        "no `files` for the keyspace private", uninstalled("private", "{root}/private")
    ),
    **{
        f"the directory of {service} is {how}": Fault(LABELS[service], action)
        for service, name in (("shared", "shared"), ("private", "private"), ("sender", "till"))
        for how, action in (
            ("unmounted", unmounted(name)),
            ("missing", missing(name)),
            ("unreadable", unreadable(service, name)),
        )
    },
    "the disk of a directory is full": Fault("No space left", fill_prices, small=lambda it: it.root / "disk"),
    "the disk of the daemon is full": Fault(
        "(?i)full|space", fill_store, silences=True, small=lambda it: it.daemon.directory
    ),
    "the till is damaged": Fault("sql keep", lambda it: it.till.write_bytes(os.urandom(8192))),
    "the till is deleted": Fault("sql keep", lambda it: it.till.unlink()),
    "the till is replaced": Fault(
        "sql keep", lambda it: shutil.move(database(it.root / "new.db", "CREATE TABLE other (a)"), it.till)
    ),
    "the grant for the till is revoked": Fault("till/", revoked("write till/{}")),
    "the grant for the prices is revoked": Fault(LABELS["shared"], revoked("read shared")),
    "the grant for private files is revoked": Fault(LABELS["private"], revoked("read private {}/")),
    "the grant for requests is revoked": Fault("reply shop: it gets no requests", revoke_requests),
    "a command hangs": Fault("the responder for `shop` has been busy", hang_responder, outlasts=False),
    "a price is edited in the shop": Fault(
        LABELS["shared"], lambda it: (it.root / "shared/prices").write_text("0")
    ),
    "the link is cut": Fault("away", lambda it: cut(it.daemon, it.server.daemon), silences=True),
    "the server cannot write the copy": Fault("the copy of till/.* on server: ", block_copy),
}


def await_alert(shop: Shop, fault: Fault) -> None:
    def names_cause(row: dict[str, Any]) -> object:
        return (fault.silences or shop.is_latest(row)) and re.search(
            fault.cause, problem_text(row, Patience(0))
        )

    shop.server.await_row(shop.user, names_cause)
    with shop.server.watching() as messages:
        (message,) = wait_until(lambda: messages(shop.user))
        assert message.startswith("problem for ") and re.search(fault.cause, message), message


@pytest.mark.long(except_for=["shared is killed"])
@pytest.mark.parametrize("name", FAULTS)
def test_the_alert_names_the_cause_before_and_after_a_reboot(shop: Shop, name: str) -> None:
    """The shop was fine before the fault. The fault is then present at the boot, or happens again after it."""
    fault = FAULTS[name]
    with ExitStack() as stack:
        if fault.small:
            stack.enter_context(small_disk(fault.small(shop), 32))
            stack.callback(shop.power_off)
        shop.open()
        fault.begin(shop)
        await_alert(shop, fault)
        shop.power_off()
        shop.boot()
        if not fault.outlasts:
            shop.await_fine()
            fault.begin(shop)
        await_alert(shop, fault)


@pytest.mark.long
def test_a_shop_is_expected_from_its_first_day_and_its_old_box_is_not(shop: Shop, tmp_path: Path) -> None:
    """A shop that has never connected is reported, and so is its lost box, until another one sends its till."""
    server, user = shop.server, shop.user
    with server.watching() as messages:
        assert "has no sender" in wait_until(lambda: messages(user))[0]
        listed = server.daemons.command("leaf", "list", "--problems", "1s", "--node", "server")
        assert (listed.returncode, bool(re.search(rf"{user} .*no leaf has connected", listed.stdout))) == (
            8,
            True,
        )
        shop.open()
        wait_until(lambda: messages(user)[-1] == "fine ")
        shop.power_off()
        wait_until(lambda: "away" in messages(user)[-1])
        (root := tmp_path / "new").mkdir()
        new = Shop(server, root, user, f"{user}-new")
        try:
            new.till.parent.mkdir()
            start_leaf(new.daemon, "--ticket", new.ticket)
            server.await_row(user, lambda it: it["name"] == new.name)
            assert [it["replaced"] for it in server.rows(user)] == [False, False]
            words = "sql", "recover", "-k", f"till/{user}", "--to", str(new.till), "--take-over"
            wait_until(lambda: server.daemons.command("--node", new.name, *words).returncode == 0)
            new.power_off()
            new.boot()
            new.await_fine()
            wait_until(lambda: messages(user)[-1] == "fine ")
            old = server.await_row(user, lambda it: it["replaced"])
            assert (old["name"], old["site_problems"], old["problem_ms"]) == (user, [], 0)
        finally:
            new.power_off()


@pytest.mark.long
def test_a_dead_bridge_of_the_server_is_the_problem_of_the_server_alone(shop: Shop) -> None:
    """The duration outlasts a restart of the server, whose outage the alert reports too."""
    server = shop.server

    def own() -> dict[str, Any]:
        with server.daemon.connect() as node:
            return node.call("members.problems")[0]

    shop.open()
    server.stop("tills")
    server.stop("shared")
    try:
        wait_until(lambda: len(own()["site_problems"]) == 2)
        with server.watching() as messages:
            (message,) = wait_until(lambda: messages("server"))
            assert ("sql keep" in message, "shared" in message, messages(shop.user)) == (True, True, [])
        listed = server.daemons.command("leaf", "list", "--problems", "1s", "--node", "server")
        assert (listed.returncode, "the member server: for " in listed.stderr) == (8, True)
        shop.stop("sender")
        before = server.await_row(shop.user, lambda it: it["problem_ms"] > 4000)["problem_ms"]
    finally:
        server.daemon.terminate()
        server.boot()
    assert server.await_row(shop.user, lambda it: it["site_problems"])["problem_ms"] >= before
    wait_until(lambda: not own()["site_problems"])
    with server.watching() as messages:
        wait_until(lambda: messages(shop.user))
        server.daemon.kill()
        try:
            wait_until(lambda: "does not answer" in "".join(messages("server")))
        finally:
            server.boot()
        assert len(messages(shop.user)) == 1
