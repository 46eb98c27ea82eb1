"""Subscribers of every kind that resumes by itself: the command, both Python clients, and an HTTP stream."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import IncompleteRead

from ...waiting import wait_until
from ..http.http_client import EventStream, HttpClient
from .daemons import Daemon, Daemons, environment

TOPIC = "deploy"

PROGRAM = f"""
import json, logging, sys
import anyio, peernode
logging.basicConfig(level=logging.INFO)
kind, path = sys.argv[1:]
def show(event):
    print(json.dumps(dict(data=event.data.decode(), lost=event.lost)), flush=True)
def show_all(events):
    print("listening", file=sys.stderr)
    for event in events:
        show(event)
async def main():
    async with peernode.connect(path, reconnect_s=600) as node:
        if kind == "on":
            node.on({TOPIC!r}, show)
            await node.status()
            print("listening", file=sys.stderr)
            await anyio.sleep_forever()
        async with node.subscribe({TOPIC!r}) as events:
            print("listening", file=sys.stderr)
            async for event in events:
                show(event)
if kind == "blocking":
    show_all(peernode.connect_sync(path, reconnect_s=600).subscribe({TOPIC!r}))
else:
    anyio.run(main)
"""
"""A program that prints the events of `TOPIC` as `subscribe --json` does."""

Received = list[tuple[str, bool]]
"""The data of each event, and whether a notice of lost events preceded it."""


class SubscribingProcess:
    """A process that subscribes to `TOPIC`. `kind` is `command`, `blocking`, `async` or `on`."""

    def __init__(self, daemon: Daemon, kind: str) -> None:
        self._out = daemon.home / f"{kind}.events"
        self._err = daemon.home / f"{kind}.notices"
        path = str(daemon.directory / "sock")
        command = ["-m", "peernode", "subscribe", TOPIC, "--json", "--socket", path]
        arguments = command if kind == "command" else ["-c", PROGRAM, kind, path]
        with self._out.open("w") as out, self._err.open("w") as err:
            self.process = subprocess.Popen(
                [sys.executable, "-P", *arguments], stdout=out, stderr=err, env=environment(daemon.home)
            )

    @property
    def notices(self) -> str:
        return self._err.read_text()

    def read_until(self, last: str) -> Received:
        wait_until(lambda: f'"{last}"' in self._out.read_text(), what=f"{last} in {self._out.name}")
        events = map(json.loads, self._out.read_text().splitlines())
        return [(event["data"], bool(event.get("lost"))) for event in events]


class Subscribers:
    """One subscriber of each kind on the daemon of `web`."""

    def __init__(self, web: HttpClient, stack: ExitStack) -> None:
        self._web = web
        self._stack = stack
        self._outages = 0
        self._streamed: Received = []
        self._is_lagged = False
        self.streamed_losses: list[object] = []
        """The data of each `lagged` event on the HTTP stream."""
        self.processes: dict[str, SubscribingProcess] = {}
        for kind in ("command", "blocking", "async", "on"):
            self.processes[kind] = SubscribingProcess(web.daemon, kind)
            stack.enter_context(self.processes[kind].process)
            stack.callback(self.processes[kind].process.kill)
        self._stream = self._open_stream()
        self._await_notice("listening", 1)

    def kill_daemon(self) -> None:
        """Kill the daemon, and wait until each subscriber has read all that it was sent."""
        self._web.get("/v1/status")  # the stream has been written when a later request is answered
        self._web.daemon.kill()
        with suppress(AssertionError, IncompleteRead):
            while True:
                self._read_stream()
        self._outages += 1
        self._await_notice("waiting for it", self._outages)

    def await_resumption(self) -> None:
        """Wait until each subscriber has resumed on the daemon, which has been launched again."""
        self._await_notice("is back", self._outages)
        self._stream = self._open_stream(last_event_id=self._stream.last_id)

    def assert_received(self, *expected: tuple[str, bool]) -> None:
        """Assert all that each subscriber has received since it began."""
        last = expected[-1][0]
        while last not in dict(self._streamed):
            self._read_stream()
        received = {kind: process.read_until(last) for kind, process in self.processes.items()}
        received["http"] = self._streamed
        assert received == {kind: list(expected) for kind in received}, received

    def _open_stream(self, **headers: str) -> EventStream:
        def is_serving() -> bool:
            with suppress(ConnectionError):
                return self._web.get("/v1/status").status == 200
            return False

        wait_until(is_serving, what="the HTTP frontend")
        return self._stack.enter_context(self._web.stream(f"/v1/events?pattern={TOPIC}", **headers))

    def _read_stream(self) -> None:
        kind, event = self._stream.next()
        if kind == "message":
            self._streamed.append((event["data"], self._is_lagged))
        else:
            self.streamed_losses.append(event)
        self._is_lagged = kind == "lagged"

    def _await_notice(self, text: str, count: int) -> None:
        for kind, process in self.processes.items():
            wait_until(lambda p=process: p.notices.count(text) >= count, what=f"{text!r} from {kind}")


@contextmanager
def subscribers_on(web: HttpClient) -> Iterator[Subscribers]:
    """Subscribe in every way, as soon as the daemon of `web` accepts clients."""
    wait_until((web.daemon.directory / "sock").exists, what="the socket")
    with ExitStack() as stack:
        yield Subscribers(web, stack)


def start_pair(daemons: Daemons) -> tuple[HttpClient, Daemon]:
    """Start the subscribers' daemon, which serves HTTP, and the publisher's."""
    publisher = daemons("b").start()
    web = HttpClient(daemons("a")).start("--seed", publisher.address)
    daemons.await_links()
    return web, publisher


def publish(daemon: Daemon, *data: str) -> None:
    with daemon.connect() as node:
        for each in data:
            node.publish(TOPIC, each)


def publish_other_topics(daemon: Daemon) -> None:
    """Publish more than a node keeps, on a topic that no subscriber has."""
    with daemon.connect() as node:
        for _ in range(40):
            node.publish("metrics", bytes(250_000))
