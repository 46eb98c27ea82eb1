"""Collections that are stored as rows, as the socket, HTTP and the command line show them."""

import json
from email.utils import formatdate
from typing import NamedTuple

import pytest

import peernode
from peernode.cli.commands.conflicts import READ_ATTEMPTS_MAX, fill_in_values
from peernode.cli.transfer_summary import TransferSummary
from peernode.client import Client, Conflict, PeernodeError

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, daemons_in
from ..http.http_client import HttpClient
from ..redis.resp import RespClient, split_array
from ..redis.servers import free_port

YEAR_2100 = 4102444800
LARGE = {b"field%03d" % number: b"\xff%d" % number + b"x" * 4000 for number in range(300)}
"""The fields of a hash that is large enough to take more than two parts in a backup."""


class Site(NamedTuple):
    """Two nodes. Tests write through the first one's Redis port and read from both."""

    daemons: Daemons
    redis: RespClient
    node: Client
    other: Client
    web: HttpClient

    def run(self, *arguments: str):
        result = self.daemons.command(*arguments, "--node", "a", "--json")
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    def write_large(self, key: str) -> None:
        for name, value in LARGE.items():
            assert self.redis("HSET", key, name, value) == b":1\r\n"

    def fields(self, key: str) -> dict[bytes, bytes]:
        items = [part.partition(b"\r\n")[2][:-2] for part in split_array(self.redis("HGETALL", key))]
        return dict(zip(items[::2], items[1::2], strict=True))


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("collections")) as daemons:
        port = free_port()
        a = daemons("a").start("--redis", f"127.0.0.1:{port}", "--redis-db", "0=default")
        web = HttpClient(daemons("b")).start("--seed", a.address)
        daemons.await_links()
        with RespClient(port) as redis, a.connect() as node, web.daemon.connect() as other:
            yield Site(daemons, redis, node, other, web)


@pytest.fixture
def site(shared_site):
    shared_site.node.get("any", after=shared_site.other.token())  # so that the scan has both nodes' writes
    for item in shared_site.node.scan():
        shared_site.node.delete(item.key)
    wait_until(lambda: not list(shared_site.other.scan()), what="the second node to be empty")
    return shared_site


@pytest.mark.fast
def test_a_value_that_was_read_can_be_written_as_another_collection(site):
    """A hash read as one value carries its fields and their TTLs, and can replace another key's content."""
    site.redis("HSET", "from", "a", "1", "b", "2")
    site.redis("HEXPIREAT", "from", YEAR_2100, "FIELDS", 1, "b")
    site.redis("HSET", "to", "old", "1")
    assert site.node.status()["collection_rows"]

    site.node.put("to", site.other.get("from", after=site.node.token()).value)

    assert site.fields("to") == {b"a": b"1", b"b": b"2"}
    assert site.redis("HEXPIRETIME", "to", "FIELDS", 2, "a", "b") == b"*2\r\n:-1\r\n:%d\r\n" % YEAR_2100
    assert site.node.status()["keys"] == 2


@pytest.mark.fast
def test_the_etag_follows_the_members(site):
    """Removing an old member leaves the header and the latest row as they are, but changes the ETag."""
    site.redis("SADD", "tags", "a")
    site.redis("SADD", "tags", "b")
    etag = site.web.get(f"/v1/kv/tags?after={site.node.token()}").headers["etag"]
    assert site.web.get("/v1/kv/tags", if_none_match=etag).status == 304

    site.redis("SREM", "tags", "a")

    assert site.web.get(f"/v1/kv/tags?after={site.node.token()}", if_none_match=etag).status == 200
    assert site.web.ask("DELETE", "/v1/kv/tags", if_match=etag).status == 412
    with pytest.raises(Conflict):
        site.node.delete("tags", if_version=etag.strip('"'))
    site.node.delete("tags", if_version=site.other.get("tags").version)
    assert site.redis("SCARD", "tags") == b":0\r\n"


@pytest.mark.fast
def test_a_date_does_not_hide_the_removal_of_a_member(site):
    """HTTP date conditions see the removal of a set member, even if the remaining member is older."""
    site.redis("SADD", "tags", "a", "b")
    second = site.node.get("tags").modified_ms // 1000
    wait_until(lambda: site.other.put("clock", "") and site.other.get("clock").modified_ms // 1000 > second)
    site.redis("SREM", "tags", "a")

    path, date = f"/v1/kv/tags?after={site.node.token()}", formatdate(second, usegmt=True)
    assert site.web.get(path, if_modified_since=date).status == 200
    for method in ("GET", "PUT", "DELETE"):
        assert site.web.ask(method, path, if_unmodified_since=date).status == 412
    assert site.redis("SCARD", "tags") == b":1\r\n"


@pytest.mark.fast
def test_caches_follow_the_members(site):
    """Neither the daemon's response cache nor a near cache keeps a value after a member was added or removed."""
    site.redis("SADD", "tags", "first")
    with peernode.connect_sync(site.other.path, timeout_s=DEADLINE_S, near=1 << 20) as near:
        for command, is_member in (("SADD", True), ("SREM", False)):
            wait_until(lambda: near.get("tags") and site.node.get("tags"), what="both caches to be filled")
            hits = near.near.hits
            wait_until(lambda hits=hits: near.get("tags") and near.near.hits > hits, what="a cache hit")

            site.redis(command, "tags", "second")

            assert (b"second" in site.node.get("tags").value) == is_member
            wait_until(lambda it=is_member: (b"second" in near.get("tags").value) == it, what=command)


@pytest.mark.long
def test_a_large_collection_does_not_hide_its_neighbours(site):
    """`get` rejects an oversized collection with a hint. Listings and watches show it without a value."""
    site.node.put("a", "1")
    site.write_large("big")
    site.node.put("c", "3")

    with pytest.raises(PeernodeError, match="256 KiB") as refusal:
        site.node.get("big")
    assert (refusal.value.code, "kv.members" in refusal.value.hint) == ("too_large", True)
    listed = [(it["key"], it["value"], it.get("too_large")) for it in site.run("ls")["items"]]
    assert listed == [("a", "1", None), ("big", None, True), ("c", "3", None)]
    with site.node.watch() as changes:
        assert [(it.key, it.value) for it in changes.initial()] == [
            (b"a", b"1"),
            (b"big", None),
            (b"c", b"3"),
        ]
        site.redis("HDEL", "big", "field000")
        assert changes.hear(DEADLINE_S)[:3] == ("put", b"big", None)


@pytest.mark.parametrize(
    "commands",
    [(["backup"], ["restore"]), (["kv", "export"], ["kv", "import"])],
)
def test_collections_of_any_size_round_trip_through_a_file(site, tmp_path, commands):
    """Members, their order, scores and the TTLs of keys and fields are kept. A collection counts as one key."""
    site.write_large("big")
    site.redis("HSET", "small", "field007", "1")
    site.redis("ZADD", "ranks", "-inf", "low", *(it for value in LARGE.values() for it in (2.5, value)))
    for key in ("big", "small"):
        site.redis("HEXPIREAT", key, YEAR_2100, "FIELDS", 1, "field007")
        site.redis("EXPIRE", key, 100_000)
    ranks, path = site.redis("ZRANGE", "ranks", 0, -1, "WITHSCORES"), str(tmp_path / "all.jsonl")
    assert 3 in site.run(*commands[0], path).values()
    site.redis("DEL", "big", "small", "ranks")

    summary = site.run(*commands[1], path)

    assert summary.get("restored", summary.get("imported")) == 3
    assert (site.fields("big"), site.fields("small")) == (LARGE, {b"field007": b"1"})
    assert list(site.fields("big")) == list(LARGE)
    assert site.redis("ZRANGE", "ranks", 0, -1, "WITHSCORES") == ranks
    for key in ("big", "small"):
        assert site.redis("HEXPIRETIME", key, "FIELDS", 1, "field007") == b"*1\r\n:%d\r\n" % YEAR_2100
        assert 99_000 < int(site.redis("TTL", key)[1:]) < 101_000
    assert site.redis("TTL", "ranks") == b":-1\r\n"


class InterferingClient:
    """A client that runs the next of some Redis commands before it asks for a further page of members."""

    def __init__(self, site: Site, commands: list[tuple[str, ...]]) -> None:
        self._site, self._commands, self.get = site, commands, site.node.get

    def call(self, method: str, **params):
        if params.get("after") and self._commands:
            self._site.redis(*self._commands.pop(0))
        return self._site.node.call(method, **params)


def test_a_collection_that_is_replaced_during_a_backup_is_not_mixed(site):
    """A backup holds the complete new value, or reports a failure if the key is replaced on every attempt."""
    other = {b"other%03d" % number: b"y" * 4000 for number in range(200)}
    site.redis("HSET", "other", *(it for pair in other.items() for it in pair))
    site.write_large("big")
    listed, replace = list(site.node.scan("big")), ("COPY", "other", "big", "REPLACE")

    def backed_up(*commands: tuple[str, ...]) -> tuple[list, int]:
        report = TransferSummary("backed_up")
        return list(
            fill_in_values(InterferingClient(site, list(commands)), listed, None, report)
        ), report.exit_code(False)

    parts, status = backed_up(replace)
    assert ({it.name: it.value for part in parts for it in part.members}, status) == (other, 0)
    assert backed_up(*[replace] * READ_ATTEMPTS_MAX) == ([], 1)
    items, status = backed_up(("SET", "big", "text"))
    assert ([it.value for it in items], status) == ([b"text"], 0)


def test_restore_completes_only_a_collection_that_it_had_begun(site, tmp_path):
    """A collection that was changed since the backup stays as it is, unless --overwrite replaces it."""
    site.write_large("big")
    whole, partial = tmp_path / "whole.jsonl", tmp_path / "begun.jsonl"
    site.run("backup", str(whole))
    header, first_part, *_ = whole.read_text().splitlines()
    partial.write_text(first_part)
    assert json.loads(header)["backup"] == 3
    site.redis("DEL", "big")
    site.run("restore", str(partial))
    assert 0 < len(site.fields("big")) < len(LARGE)

    assert site.run("restore", str(whole))["restored"] == 1
    assert site.fields("big") == LARGE

    site.redis("HDEL", "big", "field001")
    site.redis("HSET", "big", "new", "1")
    assert site.run("restore", str(whole))["existing"] == 1
    assert site.fields("big").keys() ^ LARGE.keys() == {b"field001", b"new"}
    site.run("restore", str(whole), "--overwrite")
    assert site.fields("big") == LARGE


@pytest.mark.fast
def test_trace_and_sync_keys_see_members(site):
    """A trace lists the writes of members, and `acks` and the sync state cover their rows."""
    site.node.call("kv.put_members", key="tags", type="set", members=[{"name": "a"}, {"name": "b"}], acks=1)
    assert len(site.other.call("kv.members", key="tags")["members"]) == 2
    site.redis("SREM", "tags", "a")

    wait_until(
        lambda: site.node.call("sync.keys")["items"][0]["state"] == "synced", what="the removal to spread"
    )
    assert site.other.call("kv.members", key="tags")["members"] == [{"name": b"b", "value": b""}]
    assert site.run("trace", "tags")["writes"][-1]["what"] == "member removal"
