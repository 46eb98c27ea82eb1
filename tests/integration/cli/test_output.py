"""Tests of terminal output: escaping, truncation and column alignment."""

import io
import json
from pathlib import Path

import pytest

from peernode.cli.commands.kv_crud import value_cell
from peernode.cli.output import Output, print_error
from peernode.cli.root import run
from peernode.log import Log
from peernode.text.terminal import display_width, truncate

FAMILY, FLAG, THUMB, HEART, KSHI, HAN, E = (
    "\U0001f468\u200d\U0001f469\u200d\U0001f467",
    "\U0001f1eb\U0001f1f7",
    "\U0001f44d\U0001f3fd",
    "\u2764\ufe0f",
    "\u0915\u094d\u0937\u093f",
    "\u1112\u1161\u11ab",
    "e\u0301",
)

UNTRUSTED = "h:1\nmallory  alive\x1b[2J"
ESCAPED = r"h:1\nmallory  alive\x1b[2J"


def test_table_escapes_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    """Text from a peer is escaped in tables, so it cannot start a new line or move the cursor."""
    Output().table(("ADDRESS",), [(UNTRUSTED,)])
    Output().fields({"address": UNTRUSTED})

    assert capsys.readouterr().out == f"ADDRESS\n{ESCAPED}\naddress  {ESCAPED}\n"


def test_json_escapes_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    """JSON output escapes terminal control characters, including C1 codes, and decodes to the original."""
    text = "\x1b[2J\x9b2J\x7f"
    Output("json").document({"address": text})

    printed = capsys.readouterr().out
    assert printed.rstrip("\n").isprintable()
    assert json.loads(printed) == {"address": text}


@pytest.mark.parametrize("letter", [FAMILY, FLAG, THUMB, HEART, KSHI, HAN, "京", E, "a"])
def test_table_truncates_at_grapheme_boundaries(letter: str) -> None:
    """Truncation never splits combining marks, joined emoji or flags, and appends an ellipsis."""
    width = 1 if letter in (E, "a") else 2

    assert display_width(letter * 30) == 30 * width
    assert value_cell(letter.encode() * 30) == letter * 30
    assert value_cell(letter.encode() * 61) == letter * (59 // width) + "…"
    assert truncate(letter * 4, 4 * width) == letter * 4
    assert truncate(letter * 4, 2 * width + 1) == letter * 2 + "…"


def test_truncated_value_ends_with_an_ellipsis() -> None:
    """A long value gets an ellipsis, even if it consists of multi-byte or zero-width characters."""
    assert value_cell("é".encode() * 100_000) == "é" * 59 + "…"
    assert value_cell(b"e" + "\u0301".encode() * 5000) == "e" + "\u0301" * 499 + "…"


def test_columns_line_up_in_any_script(capsys: pytest.CaptureFixture[str]) -> None:
    """Table columns are aligned regardless of the display width of the characters in them."""
    Output().table(("A", "B"), [("東京", 1), ("abc", 1), (E, 1), (FAMILY, 1)])

    printed = capsys.readouterr().out.splitlines()
    assert printed == ["A     B", "東京  1", "abc   1", f"{E}     1", f"{FAMILY}    1"]


def test_cluster_logs_escapes_control_characters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`cluster logs` escapes terminal control sequences that a library or a crash wrote to a log file."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    log = tmp_path / "dev" / "n1" / "daemon.log"
    log.parent.mkdir(parents=True)
    log.write_text("Traceback:\n\tat \x1b[2J\n")
    (tmp_path / "dev" / "cluster.json").write_text('{"nodes": {"n1": [null, null, null]}}')

    assert run(["cluster", "logs"]) == 0
    assert capsys.readouterr().out == "Traceback:\n\tat \\x1b[2J\n"


@pytest.mark.parametrize(
    "char",
    [
        "\x1b",
        "\x07",
        "\x9b",
        "\x7f",
        "\u202e",
        "\u2066",
        "\u2028",
        "\udcff",
        "\u200b",
        "\ufeff",
        "\U000e0041",
    ],
)
def test_messages_errors_and_log_escape_control_characters(
    char: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Messages, text and JSON errors, and log lines all escape control characters and invalid Unicode."""
    text, log = f"a{char}b", io.StringIO()
    Output().notice(text)
    print_error(Output(), "invalid", text, text)
    print_error(Output("json"), "invalid", text, text)
    Log("info", lambda: 0, log).warning("node.odd", why=text)

    printed = (capsys.readouterr().err + log.getvalue()).splitlines()
    assert (len(printed), [line for line in printed if not line.isprintable()]) == (5, [])
    assert json.loads(printed[3])["error"]["message"] == (r"a\xffb" if char == "\udcff" else text)
