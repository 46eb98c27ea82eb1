"""Tests of shell tab completion."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from shutil import which

import pytest

from ...waiting import DEADLINE_S
from ..harness.daemons import environment
from ..harness.shell import Shell, shell_in

IN_BASH = """
eval "$(peernode completion bash)"
COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
_peernode_completion peernode
printf '%s\\n' "${COMPREPLY[@]}"
"""
IN_FISH = """
peernode completion fish | source
complete -C "$argv" | string split -f1 \\t
"""


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    with shell_in(tmp_path_factory.mktemp("home")) as shell:
        program = shell.home / "bin" / "peernode"
        program.parent.mkdir()
        program.write_text(f'#!/bin/sh\nexec {sys.executable} -P -m peernode "$@"\n')
        program.chmod(0o755)
        shell("set", "config/a", "v", "--acks", "1", "--node", "a")
        shell("set", "config/'b'", "v", "--node", "a")
        shell("keyspace", "create", "sessions", "--node", "a")
        yield shell


@pytest.mark.long
@pytest.mark.parametrize("shell", ["bash", "fish"])
@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("peernode memb", ["members"]),
        ("peernode kv ex", ["export"]),
        ("peernode get --no", ["--node"]),
        ("peernode get --node ", ["a", "b"]),
        ("peernode members --state al", ["alive"]),
        ("peernode --node b put conf", ["config/a"]),
        ("peernode ls --keyspace s", ["sessions"]),
        ("peernode forget ", ["a", "b"]),
        ("peernode get --node nosuch conf", []),
    ],
)
def test_names_are_completed(cli: Shell, shell: str, line: str, offered: list[str]) -> None:
    """Shells complete commands, options, choices, and names from the selected daemon.

    Names that would need quoting are omitted.
    """
    if which(shell) is None:
        pytest.skip(f"there is no {shell} here")
    script = [IN_BASH, "bash", *line.split(" ")] if shell == "bash" else [IN_FISH, line]
    env = environment(cli.home)
    done = subprocess.run(
        [shell, "-c", *script],
        capture_output=True,
        text=True,
        env={**env, "PATH": f"{cli.home / 'bin'}:{env['PATH']}", "HOME": str(cli.home)},
        timeout=DEADLINE_S,
        check=False,
    )

    assert (done.stdout.split(), done.stderr) == (offered, "")


def test_completion_script_is_printed_for_each_shell(cli: Shell, tmp_path: Path) -> None:
    """`completion` prints the script for bash, zsh and fish, as text or JSON, without a daemon."""
    for shell in ("bash", "zsh", "fish"):
        script = cli("completion", shell, home=tmp_path)
        assert (script.code, script.err, b"_PEERNODE_COMPLETE" in script.out) == (0, "", True)
        document = cli("completion", shell, "--json", home=tmp_path).json
        assert document == {"shell": shell, "script": script.out.decode().removesuffix("\n")}
