"""Runs the console blocks of the README and of docs/, and compares the output with the page.

test_three_machines.py runs the part of the README that needs several machines.

Rules for writing a block:

- A `python` or `js` block whose first line is a comment with a file name is saved as that file in the current
  directory.
- In a `console` block, `$ ` begins a command. Any lines below it are the expected terminal output.
- `<word>` in expected output matches one word and binds it. Later uses of `<word>`, including in commands, stand
  for that word. `...` matches anything; alone on a line, it matches any number of lines. Consecutive spaces count
  as one.
- A command that ends in `&` starts a daemon. The next command waits for its `ready` line.
- A read-only command is retried for a while if its output differs, because replication takes a moment.
- The shell's own job notifications are ignored.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from peernode.cli.commands.run_and_init import run

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..redis.servers import require_program
from .examples import (
    DNS,
    GETTING_STARTED,
    INDEX,
    MOVING_IN,
    QUICK_START,
    README,
    ROOT,
    SEVERAL_MACHINES,
    SHARDING,
    TASKS,
    Shell,
    Step,
    blocks_of,
    matches,
    run_blocks,
    run_step,
    shell_in,
)

MONITORING, DEPLOYMENT = "docs/operations/monitoring.md", "docs/operations/deployment.md"
NETWORKS = "docs/operations/networks.md"
BACKUP, SOCKET = "docs/operations/backup.md", "docs/reference/rpc.md"
REDIS, HTTP = "docs/reference/redis.md", "docs/reference/http.md"
GUIDE_PAGES = [
    f"docs/{it}"
    for it in re.findall(r"^\| \[.*?\]\((guide/.*?)\)", (ROOT / INDEX).read_text(), re.M)
    if "```" in (ROOT / "docs" / it).read_text()
]
SECTIONS: dict[str, tuple[str | None, ...]] = {
    README: (QUICK_START, "From Python", SEVERAL_MACHINES),
    **dict.fromkeys((GETTING_STARTED, MONITORING, NETWORKS, BACKUP, *GUIDE_PAGES, *TASKS), (None,)),
    INDEX: ("Run the examples",),
    DEPLOYMENT: ("Add a machine", "Configuration file", "Run as a systemd service"),
    SOCKET: ("Python, with nothing but msgpack", "Node.js"),
    REDIS: ("Start",),
    HTTP: ("Start", "Socket methods"),
}
"""The sections of each page that the tests run. None stands for the whole page."""
AT_HOME = "export HOME=$PWD; unset PEERNODE_HOME XDG_STATE_HOME"
"""A shell command that redirects `~` to the test directory, so that examples cannot delete real files."""
TABLE_OUTPUT = {
    "Equal peers on trio, over TCP with TLS": [
        ["NAME ...", "two alive ... this node", "one alive ... linked"]
    ],
    "Signed, versioned msgpack messages": [
        ["name one", "id <id>", "...", "version ... (protocol ...)", "..."]
    ],
    "Gossip broadcast": [["ok one-..."], ["listening; ...", "news hi"]],
    "Heartbeat failure detection": [["NAME ...", "one alive ...", "two stalled ..."]],
    "Last-write-wins store": [["ok ..."], ["bye"]],
    "Local TTL cache": [["ok"], ["removed 0 ..."], ["error: the key 'page' is not in this node's cache"]],
    "Two-phase commit": [["created bank ...", "..."], ["ok ..."]],
    "Client on a local socket": [["b'bye'"]],
}
"""The output of each command in each row of the README's table of the daemon."""


@pytest.mark.fast
def test_every_block_is_run() -> None:
    """Every code block of every documentation page is in a section that these tests run."""
    directories = ("docs", "docs/guide", "docs/operations", "docs/reference")
    paths = [path for directory in directories for path in (ROOT / directory).glob("*.md")]
    pages = [README, *(str(path.relative_to(ROOT)) for path in paths if "```" in path.read_text())]
    played = {
        page: [b for section in sections for b in blocks_of(page, section)]
        for page, sections in SECTIONS.items()
    }
    assert played == {page: blocks_of(page) for page in pages}


@pytest.mark.fast
def test_quick_start(tmp_path: Path) -> None:
    """The README's two nodes start as shown, and every command in its table has the right result on them.

    test_demo.py runs the demo of its first block.
    """
    commands, *examples = blocks_of(README, QUICK_START)
    assert [it.partition("#")[0].strip() for it in commands.lines] == ["bin/peernode demo", "bin/test"]
    rows = re.findall(r"^\| (.+?) \| (`.+?) \| \[.+\) \| \[.+\.py\) \|$", (ROOT / README).read_text(), re.M)
    table = {part: re.findall(r"`([^`]+ [^`]+)`", cell) for part, cell in rows}
    assert list(table) == list(TABLE_OUTPUT)
    with shell_in(tmp_path) as shell:
        run_blocks(examples, shell, {})
        for part, outputs in TABLE_OUTPUT.items():
            for command, shown in zip(table[part], outputs, strict=True):
                run_step(Step(command, shown), shell, {})
        run_step(
            Step(table["Two-phase commit"][-1], ["error: nothing was written: 'a' ...", "..."]), shell, {}
        )


def test_from_python(tmp_path: Path) -> None:
    """The README's client and its test pass."""
    with shell_in(tmp_path) as shell:
        shell.run("export NO_COLOR=1")
        run_section(README, "From Python", shell, {})


def test_getting_started(tmp_path: Path) -> None:
    """The getting-started page produces its documented output, and leaves nothing behind."""
    with shell_in(tmp_path) as shell:
        shell.run(AT_HOME)
        run_section(GETTING_STARTED, None, shell, {})
        assert shell.run("ls -A .local/state/peernode/dev") == ""


def test_guide(tmp_path: Path) -> None:
    """Every block of the guide produces its documented output on a new local cluster."""
    with shell_in(tmp_path) as shell:
        shell.run(AT_HOME)
        try:
            bindings: dict[str, str] = {}
            run_section(INDEX, "Run the examples", shell, bindings)
            for page in (it for it in GUIDE_PAGES if it not in (SHARDING, DNS, MOVING_IN)):
                run_section(page, None, shell, bindings)
        finally:
            shell.run("bin/peernode cluster down --purge")


@pytest.mark.parametrize(
    ("page", "client", "package"), [(REDIS, "redis-cli", "redis"), (HTTP, "curl", "curl")]
)
def test_other_clients(tmp_path: Path, page: str, client: str, package: str) -> None:
    """The redis-cli and curl examples, which write through one node and read through another, work."""
    require_program(client, package)
    with shell_in(tmp_path) as shell:
        try:
            bindings: dict[str, str] = {}
            for section in SECTIONS[page]:
                run_section(page, section, shell, bindings)
        finally:
            shell.run("bin/peernode cluster down --purge")


@pytest.mark.parametrize("page", [MONITORING, NETWORKS])
def test_operations_page(tmp_path: Path, page: str) -> None:
    """The examples on the page work. The first block starts their cluster."""
    with shell_in(tmp_path) as shell:
        try:
            run_section(page, None, shell, {})
        finally:
            shell.run("bin/peernode cluster down --purge")


@pytest.mark.fast
def test_example_config_file(tmp_path: Path) -> None:
    """Every setting in the example configuration file is valid."""
    (block,) = blocks_of(DEPLOYMENT, "Configuration file")
    (file := tmp_path / "node.toml").write_text("\n".join(block.lines))
    options = run.make_context("run", ["--config", str(file)]).params
    assert (options["tags"], options["data_dir"], len(options["seeds"])) == (
        {"zone": "shop"},
        tmp_path / "data",
        2,
    )


def test_adding_a_machine(tmp_path: Path) -> None:
    """The example of adding a machine works: the new node needs a ticket, and joins with it."""
    with shell_in(tmp_path) as shell:
        run_section(DEPLOYMENT, "Add a machine", shell, {})


@pytest.mark.fast
def test_service(tmp_path: Path) -> None:
    """The documented systemd unit starts a daemon and passes `systemd-analyze verify`."""
    (unit,) = blocks_of(DEPLOYMENT, "Run as a systemd service")
    text = "\n".join(unit.lines).replace("/opt/peernode/bin/peernode", f"{ROOT}/bin/peernode")
    (command,) = re.findall("^ExecStart=(.*)$", text, re.MULTILINE)
    with shell_in(tmp_path) as shell:
        shell.run(f"{command} &")
        assert shell.run("bin/peernode health") == "healthy\n"
        printed = shell.run("bin/peernode service run --tag 'note=100% \"so\"'")
    for either in (text, printed) if shutil.which("systemd-analyze") else ():
        (tmp_path / "peernode.service").write_text(either)
        check = ["systemd-analyze", "verify", str(tmp_path / "peernode.service")]
        done = subprocess.run(check, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.fast
def test_backup(daemons: Daemons) -> None:
    """The backup example restores deleted keys and keeps existing ones."""
    with daemons("a").start().connect() as node:
        node.put_many({"color": "green", "size": "5"})
    with shell_in(daemons.home) as shell:
        run_section(BACKUP, None, shell, {})


def test_plain_python_client(daemons: Daemons) -> None:
    """The Python example that uses only msgpack produces its documented output."""
    bindings = two_daemons(daemons)
    with shell_in(daemons.home) as shell:
        run_section(SOCKET, "Python, with nothing but msgpack", shell, bindings)


@pytest.mark.skipif(
    not (shutil.which("node") and shutil.which("npm")), reason="node and npm are not installed"
)
def test_node_js_client(daemons: Daemons) -> None:
    """The Node.js example uses the local socket through a standard MessagePack library."""
    bindings = two_daemons(daemons)
    with shell_in(daemons.home) as shell:
        run_section(SOCKET, "Node.js", shell, bindings)


@pytest.mark.fast
def test_a_line_that_differs_is_found() -> None:
    """`matches` rejects a different word, a missing or extra line, and an inconsistent placeholder."""
    bindings = {"id": "x"}
    assert matches(["<id>  <new> ...", "...", "end"], "x y z\n1\n2\nend\n", bindings) == {
        "id": "x",
        "new": "y",
    }
    assert matches(["<id> end"], "y end\n", bindings) is None
    assert matches(["<one> <one>"], "a b\n", bindings) is None
    assert matches(["hello"], "hello\nhello\n", bindings) is None
    assert matches(["hello", "hello"], "hello\n", bindings) is None


# The pages


def run_section(page: str, section: str | None, shell: Shell, bindings: dict[str, str]) -> None:
    """Run a section's blocks. `bindings` maps placeholders to words, and is updated in place."""
    run_blocks(blocks_of(page, section), shell, bindings)


# The shell


def two_daemons(daemons: Daemons) -> dict[str, str]:
    """Start the nodes of the getting-started page. Return the placeholder binding for the socket of `b`."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    wait_until(lambda: a.state_of("b") == b.state_of("a") == "alive", what="a and b to know each other")
    return {"socket-b": str(b.directory / "sock")}
