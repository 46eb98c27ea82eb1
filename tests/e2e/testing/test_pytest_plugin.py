"""Tests that run pytest on an application's tests, in a process of its own and without any privilege."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from textwrap import dedent

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, environment

WITHOUT_PRIVILEGES = ("setpriv", "--bounding-set=-all", "--inh-caps=-all") * (os.geteuid() == 0)
PLUGIN = 'pytest_plugins = ["peernode.pytest_plugin"]\n'


class Project:
    """An application's directory, with a temporary directory of its own, in which leftovers would show."""

    def __init__(self, directory: Path, temporary: Path) -> None:
        self.directory, self.temporary = directory, temporary
        self.variables = environment(directory) | {"TMPDIR": str(temporary), "PROJECT": str(directory)}
        self.variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
        self.write("conftest.py", PLUGIN)

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(dedent(text))

    def start(self, *options: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [*WITHOUT_PRIVILEGES, sys.executable, "-m", "pytest", "-q", "-Werror", *options],
            cwd=self.directory,
            env=self.variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def run(self, tests: str, *options: str, expected: str) -> str:
        """Run these tests, check that the output has `expected` and that nothing remains, and return the output."""
        self.write("test_application.py", tests)
        with self.start(*options) as process:
            output, _ = process.communicate()
        assert expected in output, output
        assert self.leftovers() == []
        return output

    def processes(self) -> list[int]:
        """Return the ids of the processes that descend from this project's pytest, by their environment."""
        found = []
        for file in Path("/proc").glob("[0-9]*/environ"):
            with suppress(OSError):
                if f"PROJECT={self.directory}".encode() in file.read_bytes().split(b"\0"):
                    found.append(int(file.parent.name))
        return found

    def leftovers(self) -> list[int | Path]:
        return [*self.processes(), *self.temporary.glob("peernode*")]


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with tempfile.TemporaryDirectory(dir="/tmp") as temporary:  # `tmp_path` is too long for sockets
        made = Project(tmp_path, Path(temporary))
        yield made
        for pid in made.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.mark.fast
def test_a_failure_shows_the_logs(project: Project) -> None:
    """Each test gets an empty node, which a module's lazy client follows. Only a failure shows the node's log."""
    tests = """
        import peernode, pytest
        node = peernode.connect_sync(lazy=True)

        @pytest.mark.parametrize("attempt", range(2))
        def test_empty(peernode_client, attempt):
            assert node.get("key") is None
            node.put("key", "value")
            assert peernode_client.get("key").value == b"value"

        def test_failing(peernode_client):
            assert False
    """
    output = project.run(tests, "-rP", expected="1 failed, 2 passed")
    assert (output.count("Captured log of peernode n1"), output.count("daemon.started")) == (1, 1)


def test_a_partition_looks_real(project: Project) -> None:
    """Without a privilege, the other side is dead, loses its ephemeral keys, cannot commit, and catches up later."""
    tests = """
        import peernode, pytest

        def test_partition(peernode_client, peernode_cluster):
            cluster, n1, n3 = peernode_cluster, peernode_client, peernode_cluster.client("n3")
            n1.create_keyspace("bank", "coordinated")
            with n3.register("workers/3"):
                cluster.wait_converged()
                assert n1.get("workers/3")
                cluster.partition(["n3"])
                n3.put("note", "offline")
                cluster.wait_until(lambda: cluster.state("n3") == "dead" and not n1.get("workers/3"))
                cluster.wait_until(lambda: cluster.state("n1", seen_by="n3") == "suspect")
                n1.put("alice", "1", keyspace="bank")
                with pytest.raises(peernode.PeernodeError):
                    n3.put("bob", "1", keyspace="bank")
                assert n1.get("note") is None
                cluster.heal()
                cluster.wait_converged()
                assert n1.get("note") and n1.get("workers/3") and n3.get("alice", keyspace="bank")
    """
    project.run(tests, expected="1 passed")


def test_workers_leave_the_developers_daemon_alone(project: Project, daemons: Daemons) -> None:
    """Under xdist, async clients and commands reach the test's nodes, whatever the developer's variables name."""
    own = daemons("n1").start()
    project.variables |= {
        "PEERNODE_SOCKET": str(own.directory / "sock"),
        "PEERNODE_NODE": "n1",
        "PEERNODE_CLUSTER": "dev",
        "PEERNODE_PASSWORD_FILE": "/nonexistent",
        "PEERNODE_REQUIRE_USER": "1",
        "PEERNODE_TICKET": "nonsense",
    }
    tests = """
        import subprocess, sys
        import anyio, peernode, pytest

        @pytest.mark.anyio
        @pytest.mark.parametrize("anyio_backend", ["asyncio", "trio"])
        async def test_async(peernode_client, anyio_backend):
            async with peernode.connect() as node:
                assert await node.get("key") is None
                await node.put("key", "value")
            assert peernode_client.get("key")

        def test_commands(peernode_cluster):
            for name, options in (("n1", []), ("n2", ["--node", "n2"])):
                subprocess.run([sys.executable, "-m", "peernode", "set", name, "1", *options], check=True)
                assert peernode_cluster.client(name).get(name).origin == name

        def test_without_a_fixture():
            with pytest.raises(peernode.NoDaemon):
                peernode.connect_sync()
    """
    project.run(tests, "-p", "xdist", "-p", "anyio", "-n2", expected="4 passed")
    with own.connect() as client:
        assert list(client.scan()) == []


@pytest.mark.parametrize("options", [(), ("-p", "xdist", "-n1")], ids=["alone", "xdist"])
def test_a_client_of_conftest(project: Project, daemons: Daemons, options: tuple[str, ...]) -> None:
    """A client that conftest.py has connected to the developer's daemon stops the run. The remedy works."""
    own = daemons("own").start()
    project.write(
        "application.py", "import peernode\nnode = peernode.connect_sync(lazy=True)\nflags = node.follow()"
    )
    project.write("conftest.py", f"import application\n{PLUGIN}")
    tests = """
        from application import flags, node

        def test_flag(peernode_cluster):
            node.put("flag", "on")
            peernode_cluster.wait_until(lambda: flags.get("flag") == b"on")
    """
    project.run(tests, *options, expected="Add `-p peernode.pytest_plugin`")
    project.run(tests, *options, "-p", "peernode.pytest_plugin", expected="1 passed")
    with own.connect() as client:
        assert client.get("flag") is None


def test_no_client_reaches_a_foreign_socket(project: Project, daemons: Daemons) -> None:
    """Whichever way a test names the developer's daemon, each form of the client and the command refuse it."""
    own = daemons("own").start()
    project.variables |= {"OWN_SOCKET": str(own.directory / "sock"), "OWN_HOME": str(daemons.home)}
    tests = """
        import asyncio, os, subprocess, sys
        import peernode, pytest

        SOCKET = os.environ["OWN_SOCKET"]
        refused = lambda: pytest.raises(peernode.NoDaemon, match="have not started")

        def test_blocking():
            with refused():
                peernode.connect_sync(SOCKET).put("key", "value")

        def test_async():
            async def put():
                async with peernode.connect(SOCKET) as client:
                    await client.put("key", "value")
            with refused():
                asyncio.run(put())

        def test_pooled():
            with peernode.Cluster([SOCKET], timeout_s=1) as pool, pytest.raises(peernode.PeernodeError):
                pool.put("key", "value")

        def test_other_home(monkeypatch):
            monkeypatch.setenv("PEERNODE_HOME", os.environ["OWN_HOME"])
            with refused():
                peernode.connect_sync(node="own").put("key", "value")

        def test_command():
            command = [sys.executable, "-m", "peernode", "set", "key", "value", "--socket", SOCKET]
            assert b"have not started" in subprocess.run(command, capture_output=True).stderr
    """
    project.run(tests, expected="5 passed")
    with own.connect() as client:
        assert client.get("key") is None


@pytest.mark.parametrize("options", [(), ("-p", "xdist", "-n", "1")], ids=["alone", "xdist"])
def test_code_that_outlives_the_tests(project: Project, daemons: Daemons, options: tuple[str, ...]) -> None:
    """Exit handlers stay confined, also in the controller of xdist."""
    own = daemons("own").start()
    conftest = f"""
        import atexit, contextlib, peernode
        pytest_plugins = ["peernode.pytest_plugin"]

        @atexit.register
        def write():
            with contextlib.suppress(peernode.NoDaemon):
                peernode.connect_sync("{own.directory}/sock").put("key", "value")
    """
    project.write("conftest.py", conftest)
    project.run("def test_nothing(): pass", *options, expected="1 passed")
    with own.connect() as client:
        assert client.get("key") is None


def test_a_named_client_of_an_imported_module(project: Project, daemons: Daemons) -> None:
    """A module that conftest.py imports cannot write to the developer's node, even before the plugin is loaded."""
    _, two = daemons.start(["one", "two"])
    project.variables["PEERNODE_HOME"] = str(daemons.home)
    project.write("shop.py", "import peernode\npeernode.connect_sync(node='two').put('key', 'value')")
    project.write("conftest.py", f"import shop\n{PLUGIN}")
    project.run("def test_nothing(): pass", expected="Add `-p peernode.pytest_plugin`")
    with two.connect() as client:
        assert client.get("key") is None


def test_waits_end_under_a_frozen_clock(project: Project) -> None:
    """Nodes start, and `wait_until` times out, while freezegun has stopped the application's clocks."""
    tests = """
        import freezegun, peernode.testing, pytest

        def test_frozen():
            with freezegun.freeze_time("2030-01-01"), peernode.testing.TemporaryCluster(1) as cluster:
                with pytest.raises(peernode.TimedOut, match="the condition"):
                    cluster.wait_until(lambda: False, timeout_s=0.1)
    """
    project.run(tests, expected="1 passed")


def test_only_tickets_of_the_tests_work(project: Project, daemons: Daemons) -> None:
    """No client, tunnel or node redeems a ticket of the developer's cluster. That of any test's node works."""
    with daemons("own").start().connect() as own:
        for kind in ("client", "node"):
            made = own.call("ticket.create", ttl_ms=600_000, uses=9, client=kind == "client")
            project.variables[kind] = made["ticket"]
        tests = """
            import os, subprocess, sys
            import peernode, peernode.testing, pytest

            def test_foreign():
                ticket = os.environ["client"]
                for client in (peernode.connect_sync(ticket=ticket, lazy=True), peernode.Cluster(ticket=ticket)):
                    with client, pytest.raises(peernode.NoDaemon, match="have not started"):
                        client.put("key", "value")
                for line in (f"tunnel --ticket {ticket}", f"run --listen 127.0.0.1:0 --ticket {os.environ['node']}"):
                    command = [sys.executable, "-m", "peernode", *line.split()]
                    assert b"have not started" in subprocess.run(command, capture_output=True).stderr

            def test_own():
                with peernode.testing.TemporaryCluster(1) as cluster:
                    made = cluster.client().call("ticket.create", ttl_ms=600_000, uses=1, client=True)
                    with peernode.connect_sync(ticket=made["ticket"]) as client:
                        client.put("key", "value")
        """
        project.run(tests, expected="2 passed")
        assert [ticket["uses_left"] for ticket in own.call("ticket.list")] == [9, 9]


def test_a_process_without_the_variables_finds_the_tests_node(project: Project, daemons: Daemons) -> None:
    """Neither the developer's default home nor a shared daemon attracts a client that has lost the variables."""
    own = daemons("own").start()
    (state := project.temporary / "state").mkdir()
    (state / "peernode").symlink_to(daemons.home)
    (project.temporary / "shop.two.sock").symlink_to(own.directory / "sock")
    tests = f"""
        import os, pathlib, subprocess, sys
        from unittest import mock
        import peernode, pytest

        DEVELOPER = {{"XDG_STATE_HOME": "{state}", "PROJECT": os.environ["PROJECT"]}}

        def test_cleared(peernode_client, monkeypatch):
            monkeypatch.chdir("/")
            with mock.patch.dict(os.environ, DEVELOPER, clear=True), peernode.connect_sync() as client:
                assert client.path == peernode_client.path

        def test_orphan(peernode_client):
            command = ["setsid", "--fork", sys.executable, "-m", "peernode", "set", "key", "value"]
            subprocess.run(command, env=DEVELOPER, capture_output=True)
            assert peernode_client.get("key")

        def test_shared(monkeypatch):
            monkeypatch.setattr("peernode.system.socket_group.DIRECTORY", pathlib.Path("{project.temporary}"))
            with pytest.raises(peernode.NoDaemon, match="no daemon named two"):
                peernode.connect_sync(node="two")
    """
    project.run(tests, expected="3 passed")


def test_a_named_client_that_precedes_the_plugin(project: Project, daemons: Daemons) -> None:
    """Any earlier connection stops the run, also if nothing has shown earlier that the plugin would be loaded."""
    daemons.start(["one", "two"])
    project.write("settings.py", "PLUGINS = ['peernode.pytest_plugin']")
    conftest = "import peernode, settings\npeernode.connect_sync(node='two').close()\n"
    project.write("conftest.py", f"{conftest}pytest_plugins = settings.PLUGINS")
    project.run("def test_nothing(): pass", expected="Add `-p peernode.pytest_plugin`")


def test_a_long_temporary_directory(project: Project) -> None:
    """The nodes work if TMPDIR is too long for a socket's path, and leave nothing where they go instead."""
    (long := project.temporary / ("x" * 120)).mkdir()
    project.variables["TMPDIR"] = str(long)
    tests = """
        import os, pathlib

        def test_socket(peernode_client):
            peernode_client.put("key", "value")
            assert peernode_client.path.is_relative_to(os.environ["PEERNODE_HOME"])
            pathlib.Path("home").symlink_to(os.environ["PEERNODE_HOME"])
    """
    project.run(tests, expected="1 passed")
    assert not (project.directory / "home").exists()


@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGINT], ids=lambda ending: ending.name)
def test_nothing_outlives_pytest(project: Project, ending: signal.Signals) -> None:
    """A signal to pytest's process group ends all nodes, even a paused one and one that a command has restarted."""
    tests = """
        import pathlib, signal, subprocess, sys

        def test_hanging(peernode_cluster):
            peernode_cluster.pause("n2")
            subprocess.run([sys.executable, *"-m peernode cluster restart n3 --cluster test".split()], check=True)
            pathlib.Path("hanging").touch()
            signal.pause()
    """
    project.write("test_application.py", tests)
    with project.start() as process:
        try:
            wait_until((project.directory / "hanging").exists, what="the test to hang")
            assert len(project.leftovers()) == 6  # pytest, the keeper, three nodes and their directory
        finally:
            os.killpg(process.pid, ending)
        process.communicate(timeout=DEADLINE_S)
    wait_until(lambda: not project.leftovers(), what="the nodes and their data to disappear")


@pytest.mark.fast
def test_the_package_imports_no_test_code() -> None:
    """An application imports no framework and no temporary cluster, and the latter does not need pytest."""
    code = """
        import sys, peernode
        peernode.connect_sync(lazy=True)
        assert "peernode.testing" not in sys.modules
        import peernode.testing
        assert not {"pytest", "trio", "django", "celery"} & sys.modules.keys()
    """
    subprocess.run([sys.executable, "-c", dedent(code)], check=True)
