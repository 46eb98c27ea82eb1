"""Event delivery between real daemons: to every node, around broken links, and to every kind of client."""

import json
import logging
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import anyio
import anyio.lowlevel
import pytest

import peernode
from peernode.client import Event
from peernode.sandbox import LocalCluster

from ...soak.event_delivery import run_delivery
from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import environment

pytestmark = pytest.mark.fast


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A connected cluster of the nodes n1, n2 and n3."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PEERNODE_HOME", str(tmp_path_factory.mktemp("home")))
        made = LocalCluster()
        try:
            made.up(3)
            yield made
        finally:
            made.down(purge=True)


@contextmanager
def listening(cluster: LocalCluster, directory: Path, name: str, *arguments: str) -> Iterator[Path]:
    """Run a subscribing command on the node `name`, and yield its stdout file once it is listening."""
    out, err = directory / f"{name}.out", directory / f"{name}.err"
    command = [sys.executable, "-P", "-m", "peernode", *arguments[:2], "--node", name, *arguments[2:]]
    with out.open("w") as stdout, err.open("w") as stderr:
        env = environment(cluster.directory.parent)
        process = subprocess.Popen(command, stdout=stdout, stderr=stderr, env=env)
        try:
            wait_until(
                lambda: "press Ctrl-C to stop" in err.read_text(),
                what=f"{name} to listen: {err.read_text()}",
            )
            yield out
        finally:
            process.kill()
            process.wait()


@pytest.mark.slow
def test_event_is_relayed_around_a_broken_link(cluster: LocalCluster) -> None:
    """Events from n1 reach n2 through n3, in order with those that were sent directly."""
    with (
        cluster.connect("n1") as publisher,
        cluster.connect("n2") as other,
        other.subscribe("cut.*") as events,
    ):
        publisher.publish("cut.before")
        cluster.cut("n1", "n2")
        try:
            for number in range(20):
                publisher.publish("cut.off", str(number))
            received = [events.hear(DEADLINE_S) for _ in range(21)]
        finally:
            cluster.heal()
    assert [event and event.data for event in received] == [
        b"",
        *(str(number).encode() for number in range(20)),
    ]


def test_a_command_runs_for_each_event(cluster: LocalCluster, tmp_path: Path) -> None:
    """The handler gets the event data on stdin. A failure is reported, and the next event is handled."""
    script = 'echo "$PEERNODE_EVENT_TOPIC $PEERNODE_EVENT_ORIGIN $(cat)"; exit 3'
    with listening(cluster, tmp_path, "n2", "subscribe", "user.*", "--", "sh", "-c", script) as out:
        with cluster.connect("n1") as publisher:
            publisher.publish("user.created", "Ada")
            publisher.publish("group.created", "x")
            publisher.publish("user.deleted", "Bob")
        wait_until(lambda: out.read_text() == "user.created n1 Ada\nuser.deleted n1 Bob\n")
        assert "sh failed for user.created: exit 3" in (tmp_path / "n2.err").read_text()


def test_events_are_json_lines(cluster: LocalCluster, tmp_path: Path) -> None:
    """`subscribe --json` prints each event immediately, with binary data in base64."""
    with listening(cluster, tmp_path, "n3", "subscribe", "json", "--json") as out:
        with cluster.connect("n1") as publisher:
            published = publisher.publish("json", b"\xff")
        wait_until(lambda: out.read_text().endswith("\n"))
    line = json.loads(out.read_text())
    assert "-".join(str(line.pop(name)) for name in ("origin", "run", "seq")) == published
    assert line == {"topic": "json", "data_b64": "/w=="}


def test_timeout_or_missing_reply_exits_with_5(cluster: LocalCluster) -> None:
    """`subscribe` exits with 5 if too few events arrive in time, as does `request` without a responder."""
    with cluster.connect("n1") as publisher:
        publisher.publish("rare", "one")
    rare = ("subscribe", "rare", "--replay", "--json")
    found = command(cluster, *rare, "--count", "1", "--timeout", "1h")
    for timeout_ms in (
        500,
        2000,
        8000,
        32000,
    ):  # use the shortest timeout within which this machine delivers the event
        missed = command(cluster, *rare, "--count", "2", "--timeout", f"{timeout_ms}ms")
        if missed.stdout or missed.returncode != 5:
            break
    unanswered = command(cluster, "request", "nobody", "--json")

    assert (found.returncode, missed.returncode, unanswered.returncode) == (0, 5, 5)
    assert found.stdout == missed.stdout != ""
    assert json.loads(missed.stderr.splitlines()[-1])["error"]["code"] == "timeout"
    assert (unanswered.stdout, json.loads(unanswered.stderr)["error"]["message"]) == (
        "[]\n",
        "received no successful reply",
    )


def command(cluster: LocalCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-P", "-m", "peernode", *arguments, "--node", "n1"],
        env=environment(cluster.directory.parent),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


def test_request_reaches_all_responders(cluster: LocalCluster, tmp_path: Path) -> None:
    """A request returns as soon as all three responders have replied, one of them with an error."""
    with ExitStack() as stack:
        for name, script in (("n1", "cat; echo"), ("n2", "exit 3"), ("n3", "echo $PEERNODE_EVENT_ORIGIN")):
            stack.enter_context(listening(cluster, tmp_path, name, "reply", "up", "--", "sh", "-c", script))
        with cluster.connect("n1", timeout_s=300) as client:
            replies = client.request("up", "hey")
            assert len(client.request("up", "hey", want=1)) < 3
            assert client.request("nobody") == []
    assert sorted(replies) == [("n1", b"hey", None), ("n2", None, "exit 3"), ("n3", b"n1", None)]


def test_subscriber_resumes_on_another_node(cluster: LocalCluster) -> None:
    """A subscriber that resumes on another node gets exactly the events it missed, from all publishers."""
    with cluster.connect("n1") as one, cluster.connect("n2") as other:
        with one.subscribe("moving") as events:
            one.publish("moving", "1")
            other.publish("moving", "2")
            assert {event.data for event in (events.hear(DEADLINE_S), events.hear(DEADLINE_S)) if event} == {
                b"1",
                b"2",
            }
            cursors = events.places
        one.publish("moving", "3")
        with cluster.connect("n3") as third, third.subscribe("moving", resume=cursors) as events:
            other.publish("moving", "4")
            received = [events.hear(DEADLINE_S), events.hear(DEADLINE_S)]
            assert {event.data for event in received if event} == {b"3", b"4"}
            assert events.hear(0) is None


@pytest.mark.slow
def test_subscriber_from_before_the_first_link_resumes_without_history(tmp_path, monkeypatch):
    """Its node learns of earlier events only after the subscription has begun."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    local = LocalCluster()
    try:
        local.up(3)
        local.partition([["n1"]])
        with local.connect("n2") as publisher:
            publisher.publish("news", "history")
        local.restart(["n1"])
        with local.connect("n1") as client:
            with client.subscribe("news") as events, client.subscribe("news", replay=True) as replay:
                local.heal()
                assert replay.hear(DEADLINE_S).data == b"history"
                client.publish("news", "read")
                while events.hear(DEADLINE_S).data != b"read":
                    pass
                position = events.places
            client.publish("news", "missed")
            with client.subscribe("news", resume=position) as events:
                assert events.hear(DEADLINE_S).data == b"missed"
    finally:
        local.down(purge=True)


@pytest.mark.long
@pytest.mark.parametrize(("count", "is_too_much"), [(16, False), (50, True)])
def test_slow_subscriber_loses_only_evicted_events(
    cluster: LocalCluster, count: int, is_too_much: bool
) -> None:
    """A slow subscriber gets all of a 4 MB backlog; of 12 MB, the oldest events are lost and counted.

    A subscriber that keeps reading receives every event.
    """
    topic = f"slow.{count}"
    with cluster.connect("n1") as node, node.subscribe(topic) as slow, node.subscribe(topic) as quick:
        for number in range(count):
            node.publish(topic, str(number).ljust(250_000), acks=0)
            event = quick.hear(DEADLINE_S)
            assert event and (int(event.data), event.lost) == (number, 0)
        received = []
        while not received or int(received[-1].data) < count - 1:
            event = slow.hear(DEADLINE_S)
            assert event
            received.append(event)
    lost = sum(event.lost for event in received)
    assert (lost > 0, lost + len(received)) == (is_too_much, count)


# With asyncio and trio


@pytest.mark.anyio
async def test_async_event_handlers(cluster: LocalCluster, caplog: pytest.LogCaptureFixture) -> None:
    """Handlers get every event published after `on`. A failure is logged, and stops no handler."""
    sender, calls = anyio.create_memory_object_stream[tuple[str, bytes]](4)

    def fail(event: Event) -> None:
        sender.send_nowait(("failed", event.data))
        raise ValueError(event.topic)

    async def handle(event: Event) -> None:
        await sender.send(("heard", event.data))

    with sender, calls, caplog.at_level(logging.ERROR, "peernode"), anyio.fail_after(DEADLINE_S):
        async with peernode.connect(cluster.directory / "n1" / "sock") as node:
            node.on("handled", fail)
            node.on("handled", handle)
            await node.publish("handled", "1")
            await node.publish("handled", "2")
            received = [await calls.receive() for _ in range(4)]
    assert sorted(received) == [("failed", b"1"), ("failed", b"2"), ("heard", b"1"), ("heard", b"2")]
    assert [record.getMessage() for record in caplog.records] == 2 * ["the handler of handled failed"]


@pytest.mark.anyio
async def test_async_request_and_reply(cluster: LocalCluster, caplog: pytest.LogCaptureFixture) -> None:
    """A reply handler's return value, even None, or its exception is sent to the requester."""

    async def double(event: Event) -> bytes:
        return event.data * 2

    with anyio.fail_after(DEADLINE_S):
        async with (
            peernode.connect(cluster.directory / "n1" / "sock") as node,
            peernode.connect(cluster.directory / "n2" / "sock") as other,
        ):
            node.reply("double", double)
            node.reply("double", lambda event: None)
            other.reply("double", lambda event: event.number)  # type: ignore[attr-defined]
            await other.status()
            replies = await node.request("double", "ab")
    assert sorted(replies) == [
        ("n1", b"", None),
        ("n1", b"abab", None),
        ("n2", None, "AttributeError: 'Event' object has no attribute 'number'"),
    ]


@pytest.mark.anyio
async def test_async_subscribe(cluster: LocalCluster) -> None:
    """An async subscription yields events one by one, and an exception in its block propagates unchanged."""
    with anyio.fail_after(DEADLINE_S):
        async with peernode.connect(cluster.directory / "n1" / "sock") as node:
            with pytest.raises(ZeroDivisionError):
                async with node.subscribe("tasks.*") as events:
                    await node.publish("tasks.1")
                    async for event in events:
                        assert (event.topic, event.origin, event.lost) == ("tasks.1", "n1", 0)
                        _ = 1 / 0


@pytest.mark.long
@pytest.mark.trio
async def test_all_arrive_in_order_though_a_publisher_is_killed(cluster: LocalCluster) -> None:
    """Hundreds of events arrive once and in order, including all that the killed node acknowledged.

    This must be the last test of the module, because n3 stays dead.
    """
    trial = await run_delivery(cluster, 300, 300, kill=True)
    assert list(trial.violations()) == []
    assert len(trial.sent_s) > 200
