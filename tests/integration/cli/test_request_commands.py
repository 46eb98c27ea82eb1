"""How `peernode reply` runs and ends a command, and how `peernode request` reads a file."""

import codecs
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from peernode import child_command
from peernode.child_command import Captured, run_capturing, running_pids
from peernode.cli.request_data import invocation, read_data
from peernode.client import PeernodeError
from peernode.client.limits import VALUE_BYTES_MAX

from ...waiting import wait_until

SLEEP = "sh -c 'trap \"\" TERM; echo $$ >>{pids}; exec sleep 600'"


@pytest.fixture
def pids(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A file to which processes add their pids. Those that are left at the end are killed."""
    monkeypatch.setattr(child_command, "GRACE_S", 0.5)
    (path := tmp_path / "pids").touch()
    yield path
    for pid in alive(path):
        os.kill(pid, signal.SIGKILL)


def alive(path: Path) -> set[int]:
    return running_pids("no mark", None, set(map(int, path.read_text().split())))


def run(script: bytes, kill_after_s: float = 600, shell: str = "sh") -> Captured:
    command, stdin = invocation([shell], script)
    return run_capturing(command, {}, stdin, 1000, kill_after_s)


@pytest.mark.long
def test_an_overdue_command_ends_with_all_its_children(pids: Path) -> None:
    """The children ignore SIGTERM, and some leave the session, the environment, the output or their parent."""
    forms = ("{} &", "(setsid {} >/dev/null &)", "env -i {} >/dev/null &", "(env -i {} &)")
    script = "\n".join(("echo begun", *(it.format(SLEEP.format(pids=pids)) for it in forms), "sleep 600"))
    result = run(script.encode(), 2)
    assert (result.is_overdue, result.stdout) == (True, b"begun\n")
    wait_until(lambda: not alive(pids))


@pytest.mark.parametrize(
    "script", [b"exec >&- 2>&-; sleep 600", b"yes", b"trap 'exit 0' TERM; sleep 600 & wait"]
)
def test_no_output_or_exit_code_hides_the_deadline(script: bytes) -> None:
    """A command is overdue also if it has closed its output, never stops writing, or exits with 0 on the signal."""
    assert run(script, 0.2).is_overdue


RESPONDER = """
import sys
from peernode.child_command import run_capturing

assert run_capturing(["sh", "-c", sys.argv[1]], {}, b"", 1000, 1).exit_code == 0
assert run_capturing(["sleep", "600"], {}, b"", 1000, 1).is_overdue  # the first deadline has now passed too
"""


def test_a_finished_command_keeps_its_background_processes(pids: Path, tmp_path: Path) -> None:
    """They outlive the deadline, a later command that is killed and the responder, and can still write.

    Like Node.js, one of them restores the default action of SIGHUP, which `nohup` has set to be ignored.
    """
    flood = "head -c 1000000 /dev/zero"
    (program := tmp_path / "till").write_text(
        f"echo $$ >>{pids}; until [ -e {tmp_path}/go ]; do sleep 0.05; done\n"
        f"{flood} && {flood} >&2 && echo $$ >>{tmp_path}/done"
    )
    (done := tmp_path / "done").touch()
    forms = ("nohup env --default-signal=HUP", "setsid", "")
    script = "\n".join(f"{form} sh {program} &" for form in forms)
    subprocess.run([sys.executable, "-c", RESPONDER, script], capture_output=True, check=True)
    wait_until(lambda: len(alive(pids)) == len(forms))
    (tmp_path / "go").touch()
    wait_until(lambda: len(done.read_text().split()) == len(forms))


@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize(
    "script",
    [
        b"cat >/dev/null\n" + b"# padding\n" * 20_000 + b"echo end",
        codecs.BOM_UTF8 + b"if true; then\r\necho end\r\nfi\r\n",
    ],
    ids=["reads its input", "crlf"],
)
def test_a_shell_runs_the_whole_script(shell: str, script: bytes) -> None:
    """Neither a command that reads standard input nor a Windows editor keeps the last line from running."""
    assert run(script, shell=shell) == Captured(0, b"end\n", b"", False)


def test_a_script_in_utf16_is_not_run(tmp_path: Path) -> None:
    """The sender refuses such a script, and so does a shell that receives it as data. Other data stays as it is."""
    script = "true\r\necho end\r\n".encode("utf-16")
    for name in ("a.sh", "a.txt"):
        (tmp_path / name).write_bytes(script)
    with pytest.raises(ValueError, match="save it as UTF-8"):
        read_data(str(tmp_path / "a.sh"))
    assert read_data(str(tmp_path / "a.txt")) == script
    told = b"the script is not valid UTF-8; save it as UTF-8, for example with: iconv -f UTF-16 -t UTF-8\n"
    assert run(script, shell="sh") == Captured(126, b"", told, False)


@pytest.mark.parametrize("command", [["cat"], ["sh", "upgrade.sh"], ["sh", "-c", "cat"]])
def test_other_commands_get_the_exact_data(command: list[str]) -> None:
    """Only a bare shell takes the data for a script."""
    assert invocation(command, b"a\r\n") == (command, b"a\r\n")


def test_only_a_script_file_is_converted(tmp_path: Path) -> None:
    """A script is recognized by its name or its first line, so that an older responder can run it too."""
    for name, content, sent in (
        ("a.sh", b"true\r\n", b"true\n"),
        ("a", codecs.BOM_UTF8 + b"#!/bin/sh\r\ntrue", b"#!/bin/sh\ntrue"),
        ("b.sh", b"cat <<END\na\r\nEND\n", b"cat <<END\na\r\nEND\n"),
        ("a.csv", codecs.BOM_UTF8 + b"a,b\r\n", codecs.BOM_UTF8 + b"a,b\r\n"),
    ):
        (tmp_path / name).write_bytes(content)
        assert read_data(str(tmp_path / name)) == sent


@pytest.mark.parametrize(
    ("size", "code"), [(None, "invalid"), (0, "invalid"), (VALUE_BYTES_MAX + 1, "too_large")]
)
def test_an_unusable_file_is_refused(tmp_path: Path, size: int | None, code: str) -> None:
    """A missing, empty or oversized file is an error, because a request without it would seem to succeed."""
    if size is not None:
        (tmp_path / "a").write_bytes(bytes(size))
    with pytest.raises(PeernodeError) as refused:
        read_data(str(tmp_path / "a"))
    assert refused.value.code == code


def test_a_script_that_the_shell_cannot_read_fails(tmp_path: Path) -> None:
    """Without `cat` on its PATH, the shell has run nothing, so it must not report success."""
    command, stdin = invocation(["/bin/sh"], b"true")
    assert run_capturing(command, {"PATH": tmp_path}, stdin, 1000).exit_code == 127


def test_a_command_of_a_service_has_its_own_process_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the common `trap 'kill 0' EXIT` would end the responder, and lose the answer."""
    monkeypatch.setattr(os, "isatty", lambda _: False)
    for pid, is_shared in ((os.getpid(), False), (os.getppid(), True)):
        monkeypatch.setenv("SYSTEMD_EXEC_PID", str(pid))
        assert (int(run(b"cut -d ' ' -f 5 /proc/$$/stat").stdout) == os.getpgrp()) == is_shared
