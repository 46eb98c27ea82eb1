"""Tests of bulk operations between nodes: pipes, terminals, acknowledgements and a daemon that restarts."""

import json
import os
import pty
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from peernode.client import PeernodeError

from ...integration.cli.transfers import (
    VALUE_BYTES_MAX,
    Clients,
    await_same,
    contents_of,
    delete_all,
    files_below,
    make_tree,
    on,
    pair,
    run_json,
)
from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, environment

KEY_BYTES_MAX = 1024

__all__ = ["on", "pair"]


def test_json_lines_round_trip(pair: Daemons, on: Clients, tmp_path: Path) -> None:
    """Arbitrary keys and values and their remaining TTLs round-trip as JSON lines, through files and pipes."""
    a, b = on
    longest = b"k" * KEY_BYTES_MAX
    content = {
        bytes(range(256)): bytes(range(256)),
        longest: b"v",
        b"control": b"\0" * VALUE_BYTES_MAX,
        "größe".encode(): "\u2028 \U0001f600".encode(),
        b"empty": b"",
        b"../up": b"1",
        b"a": b"2",
        b"a/b": b"3",
    }
    a.put_many(content)
    a.put("short-lived", "x", ttl=500)
    run_json(pair, "kv", "export", tmp_path / "all.jsonl", "--node", "a")
    delete_all(a)
    await_same(a, b)
    report = run_json(pair, "kv", "import", tmp_path / "all.jsonl", "--node", "b")

    assert contents_of(b) == {**content, b"short-lived": b"x"}
    assert 400_000 < b.get("short-lived").expires_in_ms <= 500_000
    assert (report["imported"], report["skipped"]) == (len(content) + 1, [])
    await_same(a, b)
    piped = pair.command("kv", "export", "-", "--node", "a")
    again = run_with_stdin(pair, piped.stdout.encode(), "kv", "import", "-", "--prefix", "+", "--node", "a")
    await_same(a, b)
    copies = {item.key[1:]: item.value for item in b.scan("+")}
    assert copies == {
        key: value for key, value in contents_of(b).items() if key[0] != ord("+") and key != longest
    }
    assert (again.returncode, again.stderr.splitlines()[0][:10]) == (1, b"failed -:8")


def run_with_stdin(daemons: Daemons, text: bytes, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [sys.executable, "-P", "-m", "peernode", *arguments],
        input=text,
        capture_output=True,
        env=environment(daemons.home),
        timeout=DEADLINE_S,
        check=False,
    )


def test_import_survives_a_daemon_restart(pair: Daemons, on: Clients) -> None:
    """An import resends unacknowledged batches after a daemon restart.

    Request ids keep a batch from being applied twice, so later writes are not overwritten.
    """
    a, b = on
    lines = [b'{"key": "k%d", "value": "imported"}\n' % number for number in range(2000)]
    command = [sys.executable, "-P", "-m", "peernode", "kv", "import", "-", "--node", "b", "--timeout", "30s"]
    importing = subprocess.Popen(
        command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, env=environment(pair.home)
    )
    try:
        assert importing.stdin is not None
        importing.stdin.write(b"".join(lines[:1000]))
        importing.stdin.flush()
        wait_until(lambda: b.get("k0"))
        b.put("k0", "mine")
        pair.all[1].kill()
        pair.all[1].start()
        _, told = importing.communicate(b"".join(lines[1000:]), timeout=DEADLINE_S)
    finally:
        importing.kill()

    assert importing.returncode == 0, told
    assert told.startswith(b"imported 2000 keys")
    with pair.all[1].connect(timeout_s=30) as restarted:
        await_same(a, restarted)
    assert contents_of(a) == {b"k%d" % number: b"imported" for number in range(2000)} | {b"k0": b"mine"}


def test_acks_are_waited_for(pair: Daemons, on: Clients) -> None:
    """A write with `acks=1` is on the peer when it returns. Too many requested acks fail without writing."""
    a, b = on
    a.put("k", "v", acks=1)
    assert b.get("k").value == b"v"
    a.put_many({"k": "w"}, acks=1)
    assert b.get("k").value == b"w"
    for write in (lambda: a.put("k", "y", acks=5), lambda: a.put_many({"k": "y"}, acks=5)):
        with pytest.raises(PeernodeError, match="nothing was written: 5 acks were requested"):
            write()

    set_ok = pair.command("set", "k", "x", "--acks", "1", "--node", "a")
    too_many = pair.command("set", "k", "y", "--acks", "5", "--node", "a", "--json")
    assert (set_ok.returncode, too_many.returncode) == (0, 5)
    assert json.loads(too_many.stderr)["error"]["code"] == "unavailable"
    line = b'{"key": "k", "value": "z"}'
    imported = run_with_stdin(pair, line, "kv", "import", "-", "--acks", "5", "--node", "a")
    assert (imported.returncode, a.get("k").value) == (5, b"x")


def test_sync_status_reports_replication_lag(daemons: Daemons) -> None:
    """`sync status` shows equal nodes as in sync, and counts the writes that a dead member lacks."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    with a.connect() as node:
        node.put("k", "v", acks=1)
        wait_until(lambda: node.sync_status()["in_sync"])
        equal = run_json(daemons, "sync", "status", "--node", "a")
        shown = partial(daemons.command, "sync", "status", "--node", "a")
        table = wait_until(lambda: "alive" in (out := shown().stdout) and out).splitlines()
        b.kill()
        node.put("k", "w")
        wait_until(lambda: not node.sync_status()["in_sync"])
    apart = run_json(daemons, "sync", "status", "--node", "a")
    words = daemons.command("sync", "status", "--node", "a").stdout.splitlines()[1]

    assert [(peer["name"], peer["behind"], peer["ahead"]) for peer in equal["peers"]] == [("b", 0, 0)]
    assert table[0].split() == ["NAME", "STATE", "SYNC", "BEHIND", "AHEAD", "LAST", "SYNC"]
    assert table[1].split()[:6] == ["b", "alive", "in", "sync", "0", "0"]
    assert (apart["in_sync"], apart["peers"][0]["ahead"]) == (False, 1)
    assert words.split()[2:6] == ["1", "ahead", "0", "1"]


def test_progress_bar_is_shown_on_terminals(pair: Daemons, on: Clients, tmp_path: Path) -> None:
    """On a terminal, import and export show a progress bar that reaches 100 %, unless --quiet is given."""
    make_tree(tmp_path / "in", {b"%d" % number: b"x" for number in range(20)})

    assert "importing" in stderr_on_terminal(pair, "import", str(tmp_path / "in"))
    assert "100%" in stderr_on_terminal(pair, "export", str(tmp_path / "out"))
    assert stderr_on_terminal(pair, "export", str(tmp_path / "quiet"), "--quiet") == ""
    assert len(files_below(tmp_path / "quiet")) == 20


def stderr_on_terminal(daemons: Daemons, *arguments: str) -> str:
    """Run a `kv` command with stderr on a terminal, and return its stderr output."""
    terminal, stderr = pty.openpty()
    try:
        command = [sys.executable, "-P", "-m", "peernode", "kv", *arguments, "--node", "a"]
        result = subprocess.run(
            command, stderr=stderr, env=environment(daemons.home), timeout=DEADLINE_S, check=False
        )
        os.write(stderr, b"END")
        output = b""
        while not output.endswith(b"END"):
            output += os.read(terminal, 4096)
    finally:
        os.close(stderr)
        os.close(terminal)
    assert result.returncode == 0
    return output.removesuffix(b"END").decode()
