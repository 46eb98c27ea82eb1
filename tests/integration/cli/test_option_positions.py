"""Tests that `--node` selects the right daemon from any position on the command line."""

from collections.abc import Iterator

import pytest

from ...e2e.harness.shell import CommandResult, Shell
from ...waiting import wait_until
from .in_process import in_process_shell

pytestmark = pytest.mark.slow

WRITE = b'{"writes": [{"keyspace": "bank", "key": "gold", "value": "1"}]}'


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    with in_process_shell(tmp_path_factory.mktemp("home")) as shell:
        yield shell


def in_every_position(option: list[str], *words: str) -> list[list[str]]:
    """Return one command line for each position at which `option` can be inserted into `words`."""
    return [[*words[:place], *option, *words[place:]] for place in range(len(words) + 1)]


def test_node_option_works_in_any_position(cli: Shell) -> None:
    """--node works in any position. The test uses the node-local cache to see which daemon responded."""
    for name in ("a", "b"):
        for line in in_every_position(["--node", name], "cache", "put", f"at-{name}", name):
            assert cli(*line).code == 0, line
        for line in in_every_position(["--node", name], "cache", "get", f"at-{name}"):
            assert cli(*line) == CommandResult(0, name.encode(), ""), line
    assert cli("--node", "a", "cache", "get", "at-b").code == 3


def test_unknown_node_commits_nothing(cli: Shell) -> None:
    """An unknown --node in any position exits with 4, and the command does not fall back to another node."""
    assert (
        cli("keyspace", "create", "bank", "--policy", "coordinated", "--voters", "a", "--node", "a").code == 0
    )
    nosuch = ["--node", "nosuch"]
    for line in in_every_position(nosuch, "txn", "-"):
        done = cli("--json", *line, stdin=WRITE)
        assert (done.code, done.error["code"]) == (4, "no_daemon"), line
    for line in in_every_position([*nosuch, "--keyspace", "bank"], "txn", "-")[1:]:
        assert cli(*line, stdin=WRITE).code == 4, line
    for line in in_every_position(nosuch, "txn", "--keyspace=bank", "--set=gold=1"):
        assert cli(*line).code == 4, line

    read = ["get", "gold", "--keyspace", "bank", "--level", "quorum"]
    assert cli(*read, "--node", "a").code == 3
    assert cli("--node", "a", "txn", "--keyspace", "bank", "-", stdin=WRITE).code == 0
    wait_until(
        lambda: cli("keyspace", "show", "bank", "--node", "b", "--json").json["policy"] == "coordinated"
    )
    assert cli(*read, "--node", "b").out == b"1"


def test_a_socket_and_a_name_have_to_agree(cli: Shell) -> None:
    """A command exits with 4 if --socket belongs to a different daemon than --node or --cluster selects."""
    sock = str(cli.a.directory / "sock")

    assert cli("--socket", sock, "status", "--node", "a", "--cluster", "dev").code == 0
    for other in (["--node", "b"], ["--node", "nosuch"], ["--cluster", "elsewhere"]):
        assert cli("--socket", sock, "status", *other, "--json").error["code"] == "no_daemon"


def test_values_may_look_like_options(cli: Shell) -> None:
    """Arguments after `--` are values, wherever other options appear. A lone `-` means stdin."""
    assert cli("--node", "b", "set", "--", "--node", "--json").code == 0
    assert cli("get", "--node", "b", "--", "--node") == CommandResult(0, b"--json", "")
    assert cli("kv", "--node", "b", "put", "dash", "-", stdin=b"-5").code == 0
    assert cli("-q", "kv", "get", "dash", "--node", "b").out == b"-5"


def test_node_variable_selects_the_daemon(cli: Shell) -> None:
    """PEERNODE_NODE acts like --node. Command-line options and PEERNODE_SOCKET take precedence."""
    sock = str(cli.a.directory / "sock")

    def name(*options: str, **variables: str) -> str:
        return str(cli("status", "--json", *options, PEERNODE_NODE="B", **variables).json["name"])

    assert [name(), name("--cluster", "dev"), name("--node", "a"), name("--socket", sock)] == [
        "b",
        "b",
        "a",
        "a",
    ]
    assert name(PEERNODE_SOCKET=sock) == "a"
    unknown = cli("status", "--json", PEERNODE_NODE="c").error
    assert (
        unknown["message"]
        == "no daemon named c is running on this machine (the name comes from PEERNODE_NODE)"
    )
