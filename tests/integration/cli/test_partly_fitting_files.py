"""`kv import` and `restore` read a file as its author meant it, or name what does not fit and fail."""

import io
import json
import tracemalloc
from contextlib import chdir
from pathlib import Path

import pytest

from peernode.cli.formats.backup_file import read_backup, verify
from peernode.cli.formats.detect import open_source
from peernode.client import NewItem, PeernodeError

from .in_process import run_with_streams

ETCD_2 = """{"action": "get", "node": {"dir": true, "nodes": [
    {"key": "/app", "dir": true, "nodes": [{"key": "/app/a", "value": "test", "modifiedIndex": 4}]},
    {"key": "/lease", "value": "", "ttl": 30, "expiration": "2030-01-01T00:00:00Z"}]}}"""
CONSUL_ROW = '{"key": "a", "flags": 0, "value": "MQ=="}'
LINE = '{"key": "a", "value": "1"}\n'


@pytest.fixture(autouse=True)
def directory(tmp_path: Path):
    with chdir(tmp_path):
        yield


def dry_run(name: str, content: str) -> tuple[int, str]:
    """Return the exit code and the messages of an import."""
    Path(name).write_text(content)
    code, _, messages = run_with_streams(("kv", "import", name, "--dry-run"), b"", {})
    return code, messages


def items_in(name: str) -> list[NewItem]:
    with open_source(name, [], None) as source:
        return [record.content for record in source.records if isinstance(record.content, NewItem)]


@pytest.mark.parametrize(
    ("name", "content", "meant"),
    [
        ("x.csv", "key,value\na,1,,\n", {"a": "1"}),
        ("x.csv", 'key,value\na,"1,2"\n b , 2 \n', {"a": "1,2", " b ": " 2 "}),
        ("x.csv", ",key,value\n0,a,1\n", {"a": "1"}),
        ("x.csv", "'key','value'\n'a','1,2'\n", {"a": "1,2"}),
        ("x.csv", 'key   , value\na     , "1 "\n', {"a": "1 "}),
        ("x.txt", "| Key | Value |\n|:----|-------|\n| a   | 1     |\n", {"a": "1"}),
        ("x.txt", "Settings\n\nKEY;VALUE\na;1,5\n", {"a": "1,5"}),
        (".env", "a='${b}'\nLog:Level=$1\n", {"a": "${b}", "Log:Level": "$1"}),
        ("x.csv", "key,value\na,1\na,1\n", {"a": "1"}),
        ("x.csv", 'key,value\n#general,1\n"# b","2\n# c"\n', {"#general": "1", "# b": "2\n# c"}),
        (".env", "a=1\na=2\n", {"a": "2"}),
        (".env", "export a='$a $(b) c=1' # $a\nexport b=\"1 C=2\"\n", {"a": "$a $(b) c=1", "b": "1 C=2"}),
        ("x", '{"backup": "daily"}', {"backup": "daily"}),
        ("x", '{"policy": "deny", "version": 2}', {"policy": "deny", "version": "2"}),
        ("x.json", '{"header": {"revision": 7}, "a": 1}', {"header/revision": "7", "a": "1"}),
        ("x.json", '{"action": "get", "node": {"key": "/a", "value": "1"}}', {"/a": "1"}),
        ("x.json", '{"action": "get", "node": {"dir": true}}', {}),
        ("x.json", '{"action": "get", "node": {"name": "n"}}', {"action": "get", "node/name": "n"}),
    ],
)
def test_file_is_read_as_meant(name: str, content: str, meant: dict[str, str]) -> None:
    """Padding, quotes and names that resemble another format do not change what is imported."""
    assert dry_run(name, content)[0] == 0
    assert {item.key.decode(): item.value.decode() for item in items_in(name)} == meant


@pytest.mark.parametrize(
    "value",
    [
        *("pa$$word", "pa$$WORD", "pa$sword", "$ecret", "x$Y7", "5$", "$5 a month", "^a(b)$", "k$(!2)x`y"),
        *("$2b$12$R9h/cIPz0gi.URNNX3kh2O", "$argon2id$v=19$m=65536,t=3,p=4$c2FsdA$RDESC"),
        *("host=db user=app", "-Xmx1g -Dmode=fast", "--env MODE=fast", "Server=db;User Id=sa", "C:\\dir\\"),
    ],
)
def test_ordinary_env_value_is_stored_as_it_is(value: str) -> None:
    """Passwords, hashes and options are not taken for the syntax of a shell."""
    assert dry_run(".env", f"A={value}\n")[0] == 0
    assert items_in(".env") == [NewItem(b"A", value.encode())]


@pytest.mark.parametrize(
    "line",
    [
        *("B=$a/bin", "B=x$a", 'B="$HOME/bin"', "B=/bin:$PATH", "B=${a}", 'B="5\\$"', "B=$'x'"),
        *("B=$(hostname)", 'B="x$(date +%s)"', "B=`hostname`", "B=$((1+2))"),
        *("export B=1 C=2", "export b=1 c=2", "B=1 C=2", "B=1; export C=2", "B=1 && C=2", "B=1 \\"),
    ],
)
def test_env_line_that_needs_a_shell_is_a_failure(line: str) -> None:
    """A line to which a shell would give another value is named and left out."""
    code, messages = dry_run(".env", f"a=1\r\n\r\n{line}\r\n")
    assert (code, "failed line 3: " in messages, items_in(".env")) == (1, True, [NewItem(b"a", b"1")])


def test_etcd_2_key_expires_with_its_directory() -> None:
    """A key gets the shortest TTL of itself and the directories above it."""
    keys = [
        {"key": "a", "value": ""},
        {"key": "b", "value": "", "ttl": 5},
        {"key": "c", "value": "", "ttl": 99},
    ]
    nodes = [{"dir": True, "ttl": 30, "nodes": [{"dir": True, "nodes": keys}]}, {"key": "d", "value": ""}]
    assert dry_run("x.json", json.dumps({"action": "get", "node": {"dir": True, "nodes": nodes}}))[0] == 0
    assert [item.ttl_ms for item in items_in("x.json")] == [30_000, 5000, 30_000, None]


def test_search_for_repeated_keys_keeps_no_rows_in_memory() -> None:
    """A repeated key is found after many rows, in less memory than their digests would take."""
    Path("x.csv").write_text("key,value\n" + "".join(f"{row},1\n" for row in range(20_000)) + "0,2\n")
    with open_source("x.csv", [], None) as source:
        next(source.records)
        tracemalloc.start()
        try:
            failed = [record.name for record in source.records if not isinstance(record.content, NewItem)]
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert (failed, peak < 500_000) == ([b"x.csv:20002"], True)


@pytest.mark.parametrize("content", [ETCD_2, ETCD_2.replace("\n", "")])
def test_etcd_2_is_read(content: str) -> None:
    """The keys in a response of etcd's v2 API keep their paths, plain values and TTLs."""
    assert dry_run("dump", content)[0] == 0
    assert items_in("dump") == [NewItem(b"/app/a", b"test"), NewItem(b"/lease", b"", 30_000)]


@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("x.csv", "key,value\nhosts,db1.lan,db2.lan\na,1\n", "x.csv:2: the row has more cells"),
        ("x.csv", "key;value;\nhosts;db1;db2\na;1;\n", "x.csv:2: the row has more cells"),
        ("x.csv", "key,value,note\nhosts,db1,db2,\na,1,\n", "x.csv:2: the row has more cells"),
        ("x.csv", "key,value,,note\nhosts,db1,db2\na,1\n", "x.csv:2: the row has more cells"),
        ("x.csv", "b,2\nkey,value\na,1\n", "x.csv:1: the line is above the header row"),
        ("x.csv", "key,value\na,1\n\ufeffKey,Value\n", "x.csv:3: the row repeats the header"),
        ("x.csv", "key,value\na,1\nvalue,key\n2,b\n", "line 3: another table begins"),
        ("x.csv", 'key,value\nb,"x" y\na,1\n', "x.csv:2: ',' expected"),
        ("x.csv", 'key,value\na,1\nb,"x\nc,3\n', "line 3: unexpected end of data; the rest was not read"),
        ("x.csv", "key,value\na,1\na,2\n", "x.csv:3: an earlier entry has the same key"),
        ("x.csv", "key,value\n# hosts, by site\na,1\n", "x.csv:2: the line looks like a comment"),
        ("x.csv", "key,value\n,orphan\na,1\n", "x.csv:2: the key is empty"),
        ("x.json", '{"": 2, "a": 1}', "x.json: the key is empty"),
        ("x.jsonl", LINE + '{"key": "", "value": "2"}', "x.jsonl:2: the key is empty"),
        (
            "x.json",
            '{"kvs": [{"key": "YQ==", "mod_revision": 2, "value": "MQ=="}], "more": true, "count": 5}',
            "etcd has more keys than it contains",
        ),
        (".env", 'b="x\nc="y"\na=1\n', "lines 1 to 2: a quote is not closed"),
        (".env", "[db]\na=1\n", "line 1: expected NAME=VALUE"),
        (".env", "a=1\nb+=2\n", "line 2: expected NAME=VALUE"),
        (".env", "a=1\n;b=2\n", "line 2: expected NAME=VALUE"),
        (".env", "a=1\ncontinued\n", "line 2: continued names a variable"),
        (".env", 'a=1\n\nb="x\n', "line 3: a quote is not closed"),
        (".env", 'a=1\nb="http://${a}/"\n', "line 2: variables and commands are not expanded"),
        ("x.jsonl", LINE + '{"policy": "deny"}', "x.jsonl:2: the line has no key"),
        ("x.jsonl", LINE + '{"backup": "daily"}', "x.jsonl:2: the line has no key"),
        (
            "x.jsonl",
            LINE + '{"key": "b", "value": "2", "key": "c"}',
            "x.jsonl:2: the name 'key' occurs twice",
        ),
        ("x.json", f'[\n\n{LINE},\n{{"key": "b"}}]', "entry 2: exactly one of value"),
        ("x.json", f'[{CONSUL_ROW}, {{"key": "b", "value": "test"}}]', "entry 2: it has no flags"),
        ("x.json", f'[{CONSUL_ROW}, {{"key": "b", "flags": 0}}]', "entry 2: it has no value"),
        (
            "x.json",
            f'[{CONSUL_ROW}, {{"key": "b", "flags": 0, "value": 8080}}]',
            "entry 2: the key is missing, or",
        ),
        (
            "x.json",
            f'[{CONSUL_ROW}, {{"key": "b", "flags": 0, "value": false}}]',
            "entry 2: the key is missing, or",
        ),
        (
            "x.json",
            f'[{CONSUL_ROW}, {{"key": "a", "flags": 0, "value": "", "namespace": "b"}}]',
            "a: an earlier",
        ),
        (
            "x.json",
            '{"action": "get", "node": {"dir": true, "nodes": '
            '[{"key": "a", "value": "1"}, {"key": "/b", "dir": true}]}}',
            "/b: the directory is empty, or was listed without recursive=true",
        ),
    ],
)
def test_bad_row_is_named_and_the_rest_is_imported(name: str, content: str, told: str) -> None:
    """A row that does not fit the format is named and left out, and the exit code is 1."""
    code, messages = dry_run(name, content)
    assert (code, items_in(name)) == (1, [NewItem(b"a", b"1")])
    assert told in messages


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("x.csv", "key,value\na,{}\n"),
        (".env", "a={}\n"),
        ("x.json", '{{"a": "{}"}}'),
        ("x.jsonl", '{{"key": "a", "value": "{}"}}'),
    ],
)
def test_oversized_row_is_a_failure(name: str, content: str) -> None:
    """A row whose value the cluster cannot store gives the exit code 1."""
    code, messages = dry_run(name, content.format("x" * 300_000))
    assert (code, "the value has 300000 bytes" in messages) == (1, True)


def test_paths_that_give_one_key_are_a_failure() -> None:
    """A setting does not silently replace another one."""
    code, messages = dry_run("x.json", '{"a/b": 1, "a": {"b": 2}}')
    assert (code, "a/b: an earlier entry has the same key" in messages) == (1, True)


@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("x.csv", "a,1\nb,2\n", "add a header row"),
        ("x.csv", "Keyspace,key,value\nbank,a,1\n", "the column keyspace cannot be imported"),
        ("x.csv", "key,value,TTL\na,1,30\n", "the column ttl cannot be imported"),
        ("x.json", '{"a": {"b": 1}, "a": {"c": 2}}', "the name 'a' occurs twice"),
        ("x.json", '{"Key": "a", "Flags": 0, "Value": "MQ=="}', "one key-value record"),
        ("x.json", '{"key": "a", "value_b64": "MQ=="}', "one key-value record"),
        (
            "x.json",
            '{"kvs": [{"key": "YQ==", "value": "MQ=="}]}',
            "'kvs' could be a list of key-value records",
        ),
        ("x.json", f'{{"data": {{"items": [{LINE}]}}}}', "'data/items' could be a list of key-value records"),
        ("x.json", '{"Parameters": [{"Name": "a", "Value": "1"}]}', "'Parameters' could be a list"),
        ("x.json", '{"header": {"revision": 4}, "count": 2}', "without --count-only"),
        ("x.json", '{"header": {"cluster_id": 1, "member_id": 2}, "members": []}', "not a list of keys"),
        (
            "x.json",
            '{"errorCode": 100, "message": "Key not found", "cause": "/a", "index": 7}',
            "not a list of keys",
        ),
    ],
)
def test_file_that_fits_only_partly_is_refused(name: str, content: str, told: str) -> None:
    """Nothing is imported from a file whose meaning is in doubt, and the error gives the cause."""
    code, messages = dry_run(name, content)
    assert (code, told in messages) == (2, True), messages


HUGE_FILES = {
    "unclosed.env": (lambda: 'a="' + "x" * 4_000_000, "more than 2 MiB"),
    "smaller.env": (lambda: 'a="' + "x" * 2_000_000, "a quote is not closed"),
    "name.json": (lambda: json.dumps({"n" * 200_000: dict.fromkeys(range(3000), 1)}), "its name is too long"),
    "numbers.json": (lambda: '{"a": [' + "1," * 2_000_000 + "1]}", "commas and brackets"),
    "objects.json": (lambda: "[" + "{}," * 1_000_000 + "{}]", "commas and brackets"),
    "fields.jsonl": (lambda: (json.dumps({"n" * 200_000: 1}) + "\n") * 10, "unknown field"),
    "row.csv": (lambda: "key,value\n" + f'"{"x" * 1000}\n",' * 5000, "a row has more than"),
}


@pytest.mark.parametrize("name", HUGE_FILES)
def test_huge_mistake_takes_little_memory(name: str) -> None:
    """Neither parsing nor the report multiplies the size of a file that cannot be imported."""
    make, told = HUGE_FILES[name]
    content = make()
    tracemalloc.start()
    try:
        code, messages = dry_run(name, content)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # Reading a document reserves 128 MiB, which it uses only if the file is that large. python-dotenv's pattern for
    # quoted values needs more, but must leave room for the interpreter within 400 MiB.
    assert peak < (350 if name == "smaller.env" else 150) << 20
    assert len(messages) < 20_000
    assert (code != 0, told in messages) == (True, True)


@pytest.mark.parametrize(
    ("start", "filler"),
    [
        (b"", b"\0"),
        (b"\xebc\x90", b"\0"),
        (b"\n", b"\xff\n"),
        (b'{"a": "', b"x"),
        (b"", b'{"level": "info"}\n'),
    ],
)
@pytest.mark.parametrize("is_pipe", [False, True])
def test_restore_reads_only_the_start_of_another_kind_of_file(
    start: bytes, filler: bytes, is_pipe: bool
) -> None:
    """A disk image, a huge JSON document or a log is refused at its first line."""
    file = io.BytesIO(start + filler * ((32 << 20) // len(filler)))
    with pytest.raises(PeernodeError) as refused:
        if is_pipe:
            list(read_backup("x", file, lambda: 0, skip=pytest.fail))
        else:
            verify("x", file, lambda: pytest.fail("the file is read again"), lambda: 0)
    assert "restore reads only the output of backup" in refused.value.hint
    assert file.tell() < 20 << 20
