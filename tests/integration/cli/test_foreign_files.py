"""Tests of `kv import` with files exported by other tools, or saved by editors and spreadsheets."""

import gzip
import io
import json
import re
from pathlib import Path

import pytest

from peernode.cli.formats import text_decoding
from peernode.cli.formats.detect import open_source
from peernode.client import NewItem, PeernodeError
from peernode.daemon.client_ports import StartError, read_password

CONSUL = """[
	{
		"key": "app/db/host",
		"flags": 0,
		"value": "ZGIuZXhhbXBsZS5jb20="
	},
	{
		"key": "app/",
		"flags": 42,
		"value": ""
	}
]"""
CONSUL_HTTP = '[{"LockIndex": 0, "Key": "app/db/host", "Flags": 0, "Value": "ZGIuZXhhbXBsZS5jb20="}]'
ETCD = (
    '{"header":{"cluster_id":14841639068965178418,"revision":4},"kvs":[{"key":"Zm9v","create_revision":2,'
    '"mod_revision":2,"version":1,"value":"YmFy"},{"key":"ZW1wdHk=","mod_revision":4},'
    '{"key":"bGVhZGVy","value":"bjE=","lease":7587}],"count":3}'
)
SETTINGS = '{"db": {"host": "h", "ratio": 1.10, "tags": [1.10, "ü"]}, "on": true, "none": null}'
DOTENV = """# settings
export DB_HOST=db.example.com  # comment
GREETING="Grüße\\naus Köln"
RAW='${HOME} # \\n'
EMPTY=
LONELY
"""


def read(
    directory: Path, name: str, content: str | bytes, kind: str | None = None
) -> tuple[str, dict[str, str], list[str]]:
    """Parse `content` as an import file. Return its format, its key-value pairs and all warnings."""
    file = directory / name
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    with open_source(str(file), [], kind) as source:
        pieces = list(source.records)
    keys = {
        one.content.key.decode(): one.content.value.decode()
        for one in pieces
        if isinstance(one.content, NewItem)
    }
    skipped = [
        f"{Path(one.content[0].decode()).name}: {one.content[1]}"
        for one in pieces
        if not isinstance(one.content, NewItem)
    ]
    return source.kind, keys, [*skipped, *source.notes]


@pytest.mark.parametrize(
    ("name", "content", "meant"),
    [
        (
            "kv.json",
            CONSUL,
            (
                "consul",
                {"app/db/host": "db.example.com", "app/": ""},
                ["Consul flags are not imported; keys that had flags: 1"],
            ),
        ),
        ("dump", CONSUL_HTTP, ("consul", {"app/db/host": "db.example.com"}, [])),
        (
            "dump.txt",
            ETCD,
            (
                "etcd",
                {"foo": "bar", "empty": ""},
                ["leader: it has a lease, and would never expire here; let its owner register it again"],
            ),
        ),
        ("none.json", '{"header":{"revision":4}}', ("etcd", {}, [])),
        (
            "app.json",
            SETTINGS,
            (
                "json",
                {"db/host": "h", "db/ratio": "1.10", "db/tags": '[1.10, "ü"]', "on": "true"},
                ["none: it has no value"],
            ),
        ),
        (
            ".env.local",
            DOTENV,
            (
                "env",
                {
                    "DB_HOST": "db.example.com",
                    "GREETING": "Grüße\naus Köln",
                    "RAW": "${HOME} # \\n",
                    "EMPTY": "",
                },
                ["line 6: LONELY names a variable, but has no value"],
            ),
        ),
        ("prod.ENV", "A=1\nno binding at all\n", ("env", {"A": "1"}, ["line 2: expected NAME=VALUE"])),
        ("X.CSV", 'key,value\na,"1\n2"\n\nb,\'\n', ("csv", {"a": "1\n2", "b": "'"}, [])),
        ("x.txt", "value\tkey\r\n1\ta\r\n", ("csv", {"a": "1"}, [])),
        ("x.csv", "key, value\na, 1\n", ("csv", {"a": "1"}, [])),
        (
            "excel.csv",
            "\ufeffsep=;\r\nSettings;;\r\n;;\r\nKey;Value;Remarks\r\na;1,5;x\r\n;;\r\nb\r\n",
            (
                "csv",
                {"a": "1,5"},
                [
                    "excel.csv:2: the line is above the header row",
                    "excel.csv:7: the row has only 1 cells, so its key or value is missing",
                    "ignored the columns remarks",
                ],
            ),
        ),
        ("B.JSONL", '{"key": "a", "value": "1"}', ("jsonl", {"a": "1"}, [])),
        ("b.ndjson", '{"key": "a", "value": "1"}', ("jsonl", {"a": "1"}, [])),
        (
            "b.json",
            '{"key": "a", "value": "1"}\n{"key": "b", "value": "2"}',
            ("jsonl", {"a": "1", "b": "2"}, []),
        ),
        ("b.jsonl", '[{"key": "a", "value": "1"}]', ("items", {"a": "1"}, [])),
    ],
)
def test_export_of_another_tool_is_imported(
    tmp_path: Path, name: str, content: str, meant: tuple[str, dict[str, str], list[str]]
) -> None:
    """The file's format is detected, its keys are read, and data that cannot be imported is reported."""
    assert read(tmp_path, name, content) == meant


SAMPLES = {
    "a.jsonl": '{"key": "Ä", "value": "ö\\r\\n"}\n{"key": "b", "value": ""}\n',
    "a.csv": 'key,value\nÄ,"ö\u2028"\nb,\n',
    "a.env": "Ä=ö\nb=\n",
    "a.json": '{\n"Ä": "ö",\n"b": ""\n}\n',
}


@pytest.mark.parametrize("name", SAMPLES)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_encoding_and_line_endings_do_not_affect_import(
    tmp_path: Path, name: str, encoding: str, line_end: str
) -> None:
    """A byte order mark or other line endings do not change the imported keys and values."""
    kind, keys, told = read(tmp_path, name, SAMPLES[name])
    saved = SAMPLES[name].replace("\n", line_end).encode(encoding)

    assert read(tmp_path, name, saved) == (kind, keys, told)
    assert (keys["Ä"][0], keys["b"]) == ("ö", "")


@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("x.ini", b"[a]\nb=1\n", "invalid JSON"),
        ("x.yaml", b"a: 1\n", "cannot detect the format of .* from its name or its first line"),
        ("x.json", b'{"key": "a", "value": "1"}', "specify --format jsonl or --format json"),
        ("x.json", b"[1, 2]", "neither an object nor a list of objects"),
        ("x.json", b'{"a": 1,}', "invalid JSON: "),
        ("x.json", b"[" * 100_000, "the JSON is nested too deeply"),
        ("x.json", b"", "invalid JSON"),
        ("x.env", b"A=\xe9\n", "iconv -f CP1252 -t UTF-8"),
    ],
)
def test_ambiguous_or_invalid_file_is_rejected(tmp_path: Path, name: str, content: bytes, told: str) -> None:
    """An ambiguous or invalid import file is rejected as a whole, with the reason."""
    with pytest.raises(PeernodeError, match=told):
        read(tmp_path, name, content)


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("x.csv", b"key,value\na,1\nb,\xe9\n", "not valid UTF-8; save it as UTF-8, for example with: iconv"),
        ("x.csv", b'key,value\na,1\nb,"2\nc,3\n', "unexpected end of data"),
        (
            "x.jsonl",
            b'{"key": "a", "value": "1"}\n{"key": "b", "value": "\xe9"}\n',
            "not valid UTF-8; save it as UTF-8",
        ),
    ],
)
def test_rows_before_a_parse_error_are_read(tmp_path: Path, name: str, content: bytes, reason: str) -> None:
    """The rows before a malformed row are imported, and the parse error is reported."""
    _, keys, told = read(tmp_path, name, content)

    assert keys == {"a": "1"}
    assert any(reason in one for one in told)


@pytest.mark.long
@pytest.mark.parametrize(("begin", "end"), [('{"a":', "}"), ('{"a":[', "]}"), ('[{"a":', "}]")])
def test_deep_nesting_does_not_crash(tmp_path: Path, begin: str, end: str) -> None:
    """JSON of any nesting depth is either imported or rejected with an ordinary error message."""
    for depth in range(50, 1500, 50):
        try:
            _, keys, told = read(tmp_path, "x.json", begin * depth + "1" + end * depth)
        except PeernodeError as refused:
            keys, told = {}, [refused.message]
        assert keys or "nested too deeply" in told[0] or "unknown field 'a'" in told[0]


@pytest.mark.parametrize("name", SAMPLES)
@pytest.mark.parametrize("encoding", ["UTF-16", "UTF-16LE", "UTF-16BE", "UTF-32"])
def test_other_encoding_is_refused(tmp_path: Path, name: str, encoding: str) -> None:
    """Nothing is read from a file in UTF-16 or UTF-32, and the error has the command that converts it."""
    with pytest.raises(PeernodeError, match=f"{name}: not valid UTF-8; .* iconv -f {encoding} -t UTF-8"):
        read(tmp_path, name, f"\n{SAMPLES[name]}".encode(encoding))


@pytest.mark.parametrize(
    ("name", "content", "hint"),
    [
        ("x.xlsx", b"PK\3\4\x14", "save it as CSV"),
        ("x.jsonl.gz", gzip.compress(b"{}", mtime=0), "gunzip -c FILE | peernode kv import -"),
        ("dump", b"foo\nbar\n", "specify --format jsonl|json|consul|etcd|env|csv"),
    ],
)
def test_unsupported_file_gets_a_hint(tmp_path: Path, name: str, content: bytes, hint: str) -> None:
    """The error for an unsupported file explains how to convert it or to specify its format."""
    with pytest.raises(PeernodeError) as refused:
        read(tmp_path, name, content)

    assert hint in refused.value.hint


def test_explicit_format_overrides_detection(tmp_path: Path) -> None:
    """If the format is specified, it is not detected from the file's name or content."""
    one = '{"key": "a", "value": "1"}'
    assert read(tmp_path, "x.json", one, "json") == ("json", {"key": "a", "value": "1"}, [])
    assert read(tmp_path, "x.json", one, "jsonl") == ("jsonl", {"a": "1"}, [])
    assert read(tmp_path, "settings", "A=1", "env") == ("env", {"A": "1"}, [])


def test_json_document_size_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A format that must be parsed whole has a size limit. The hint suggests JSON Lines, which has none."""
    monkeypatch.setattr(text_decoding, "DOCUMENT_BYTES_MAX", 100)
    with pytest.raises(PeernodeError, match="the limit for this format") as refused:
        read(tmp_path, "kv.json", CONSUL)

    assert "jq -c '.[] | {key, value_b64: .value}'" in refused.value.hint


class EndlessCsv(io.RawIOBase):
    """A stream that yields CSV rows forever."""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        buffer[:] = (b"key,value\n" * len(buffer))[: len(buffer)]
        return len(buffer)


def test_rows_are_read_one_by_one() -> None:
    """CSV and JSON Lines are streamed, so input may exceed memory or come from a pipe that is still open."""
    rows = text_decoding.TextInput(io.BufferedReader(EndlessCsv())).text_stream()
    assert [next(rows) for _ in range(3)] == ["key,value\n"] * 3
    lines = text_decoding.TextInput(io.BufferedReader(EndlessCsv())).utf8_stream()
    assert [lines.readline() for _ in range(3)] == [b"key,value\n"] * 3


def test_item_array_keeps_keyspaces_and_ttls(tmp_path: Path) -> None:
    """A JSON array of items, as `jq -s .` makes from an export, is imported with keyspaces and TTLs."""
    row = {"keyspace": "bank", "key": "a", "value": "1", "expires_in_ms": 2500}
    (tmp_path / "x.json").write_text(json.dumps([row]))
    with open_source(str(tmp_path / "x.json"), [], None) as source:
        (piece,) = source.records

    assert (piece.keyspace, piece.content) == ("bank", NewItem(b"a", b"1", 2500))


def test_dotenv_comment_is_not_part_of_the_value(tmp_path: Path) -> None:
    """In a .env file, `#` after a space starts a comment as in a shell, even if the value is empty."""
    content = "TOKEN=  # ask for one\nCOLOUR=#fff\nQUOTED='' # none\n"
    assert read(tmp_path, ".env", content) == ("env", {"TOKEN": "", "COLOUR": "#fff", "QUOTED": ""}, [])


def test_keys_without_their_values_are_refused(tmp_path: Path) -> None:
    """The output of `etcdctl get --keys-only` is rejected. A partial etcd export is reported."""
    with pytest.raises(PeernodeError, match=r"the export has no values, .* without --keys-only"):
        read(tmp_path, "etcd.json", re.sub(r',"value":"[^"]*"', "", ETCD))
    _, keys, told = read(tmp_path, "etcd.json", ETCD.replace('"count"', '"more":true,"count"'))
    assert (keys["foo"], told[-1]) == (
        "bar",
        "the export: etcd has more keys than it contains; export again without --limit",
    )


@pytest.mark.parametrize("value", ["8080", "1.10", "true", '[1.10, "ü"]'])
def test_json_and_jsonl_import_the_same_value(tmp_path: Path, value: str) -> None:
    """A number, boolean or array is imported as the same text from JSON Lines and from a JSON object."""
    assert read(tmp_path, "a.jsonl", f'{{"key": "port", "value": {value}}}')[1:] == ({"port": value}, [])
    assert read(tmp_path, "a.json", f'{{"port": {value}}}')[1:] == ({"port": value}, [])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r"])
def test_password_file_is_read_as_editors_save_it(tmp_path: Path, encoding: str, end: str) -> None:
    """A byte order mark and the trailing newline of a password file do not change the password."""
    (tmp_path / "password").write_bytes(f"sésame ouvre{end}".encode(encoding))
    assert read_password(tmp_path / "password") == "sésame ouvre".encode()


def test_password_file_in_utf16_is_refused(tmp_path: Path) -> None:
    """The daemon does not start with a password that no client would send."""
    (tmp_path / "password").write_text("sesame\r\n", "utf-16")
    with pytest.raises(StartError, match="password is not valid UTF-8; save it as UTF-8"):
        read_password(tmp_path / "password")
