"""A member dies while it uploads a backlog, so that the survivors hold only a part of its writes."""

import json

import pytest

from peernode.client import Client, PeernodeError

from ...waiting import wait_until
from ..harness.clusters import digests
from ..harness.daemons import Daemon, Daemons, cut

pytestmark = pytest.mark.long

BACKLOG = 20_000


def key_of(number: int) -> str:
    return f"backlog/{number:05}"


def die_while_uploading(writer: Daemon, holder: Daemon, others: list[Daemon]) -> None:
    """Kill `writer` when `holder` has more than 1,000 of the keys that it wrote while it was cut off."""
    cut(writer, holder, *others)
    for daemon in (holder, *others):
        cut(daemon, writer)
    with writer.connect() as node:
        wait_until(lambda: node.status()["links"] == 0, what="the writer to be cut off")
        node.put_many((key_of(number), b"v" * 100) for number in range(BACKLOG))
    cut(writer, *others)
    holder.faults.write_text(json.dumps({"late_ms": {writer.address: 400}}))
    with holder.connect() as node:
        node.call("faults.reload")
        wait_until(lambda: node.get(key_of(1500)), what="a part of the backlog")
        writer.kill()
        assert node.get(key_of(BACKLOG - 1)) is None


def succeeds(call) -> bool:
    try:
        call()
    except PeernodeError:
        return False
    return True


def await_token(node: Client, token: str) -> None:
    wait_until(lambda: succeeds(lambda: node.token(after=token)), 30, "the token to be satisfied")


def voters_of(node: Client) -> set[str]:
    return {voter["name"] for voter in node.keyspace("locks")["voters"]}


def test_locks_are_granted_after_the_writer_is_replaced_as_a_voter(daemons: Daemons) -> None:
    """The new voters take over although each holds thousands of rows that no head of the writer covers."""
    members = {it.name: it for it in daemons.start("abcd", may_be_cut=True)}
    with members["a"].connect() as node, node.lock("first"):
        voters = voters_of(node)
    writer = members.pop(max(voters))
    holder, *others = members.values()
    die_while_uploading(writer, holder, others)
    with holder.connect_hurried(3.0) as node:
        wait_until(lambda: voters_of(node) == set(members), 120, "the replacement of the voter")
        wait_until(lambda: succeeds(lambda: node.acquire("second", ttl=1)), 30, "a lock")


def test_tokens_of_one_survivor_are_satisfied_on_the_other(daemons: Daemons) -> None:
    """That holds for a token from right after the death too. The writer's other keys arrive when it returns."""
    a, b, c = daemons.start("abc", may_be_cut=True)
    die_while_uploading(c, a, [b])
    with a.connect() as one, b.connect() as other:
        await_token(other, one.token())
        assert other.get(key_of(1500))
        for here, there in ((one, other), (other, one)):
            here.put("fresh", "v")
            await_token(there, here.token())
        for daemon in daemons.all:
            cut(daemon)
        with c.start().connect() as returned:
            await_token(other, returned.token())
            assert other.get(key_of(BACKLOG - 1))
            wait_until(lambda: len(digests([one, other, returned])) == 1, what="equal stores")
