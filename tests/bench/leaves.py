"""Holds many leaves on one real member: `python -m tests.bench.leaves --leaves 1000`.

One leaf is a real daemon. The others are light clients in this process, each with its own certificate.
They use the real dialer and link over real TLS, but store nothing: on each connection they repeat the requests that
the real leaf has made to compare its full copy of the price list, one at a time.
"""

from __future__ import annotations

import argparse
import io
import os
import re
import subprocess
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import msgspec
import trio

from peernode.client.tunnel.client_certificate import Credential, read_ticket, redeem_once
from peernode.features.leaves.dialer import LeafDialer
from peernode.features.leaves.link import LeafLink, decode
from peernode.features.leaves.switchboard import SWITCHBOARD
from peernode.log import Log
from peernode.protocol.config import Config
from peernode.protocol.features.events.messages import (
    Answer,
    Claim,
    FromLeaf,
    OfferOutcome,
    OfferStatus,
    PermitRequest,
)
from peernode.protocol.features.leaves.messages import Compared, decode_request, decode_update
from peernode.protocol.features.leaves.requests import ToLeaf
from peernode.protocol.network_profile import Network
from peernode.runtime.time_and_random import RealEnvironment
from peernode.system.resource_limits import raise_file_limit

from ..e2e.harness.daemons import Daemon, Daemons, daemons_in
from ..e2e.harness.leaves import add_leaf, start_leaf
from ..e2e.harness.patched_daemon import patched
from ..waiting import wait_until
from .servers import cpu_s, resident_mib

RECORDER = """
from peernode.features.leaves.core_channel import CoreChannel
file, send = open({path!r}, "w", buffering=1), CoreChannel._send
CoreChannel._send = lambda self, effect: (print(effect.payload.hex(), file=file), send(self, effect))
"""
"""Code that writes each request of a leaf to a file, as a line."""
HEADER_BYTES = 52
"""The headers of IPv4 and of TCP with timestamps."""
LEAVES_OF_USER = 50
REQUEST_CHANNEL = 4
IDLE_S = 20.0
"""Two ping intervals of the profile `lan`."""


class LightLeaf:
    """The handler of channel 0 of a light client. `script` has its requests, and ends with `Compared`."""

    def __init__(self, script: list[bytes]) -> None:
        self._script, self._unsent = script, deque[bytes]()
        self.compared_s = self.received_s = 0.0
        self.last_payload = b""

    def dialer(self, credential: Credential, network: Network, nursery: trio.Nursery) -> LeafDialer:
        runtime = SimpleNamespace(
            nursery=nursery, log=Log("error", int, io.StringIO()), environment=RealEnvironment()
        )
        runtime.links = SimpleNamespace(inject_faults=lambda sock, peer, dialled: None)
        api = SimpleNamespace(runtime=runtime, node=SimpleNamespace(config=Config("", "", network=network)))
        api.shared = SimpleNamespace(runtime=runtime, feature_states={}, root_view=lambda: api)
        SWITCHBOARD.get(api).handlers = {0: self, REQUEST_CHANNEL: LightResponder()}
        (dialer := LeafDialer(api)).configure(credential)
        return dialer

    def on_up(self, link: LeafLink) -> None:
        link.send(1, b"")
        self._unsent = deque(self._script)
        link.send(0, self._unsent.popleft())

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        self.last_payload, self.received_s = payload, time.monotonic()
        update = decode_update(payload)
        if update.opened or update.page or update.pushed:
            link.send(0, self._unsent.popleft())
            if not self._unsent:
                self.compared_s = self.received_s

    def on_down(self, link: LeafLink) -> None:
        self.compared_s = 0.0


class LightResponder:
    """Answers each request with the messages of a leaf that has one responder."""

    def on_up(self, link: LeafLink) -> None:
        pass

    on_down = on_up

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        received, replies = decode(payload, ToLeaf), []
        if offer := received.offer:
            claim = Claim(offer.run, offer.seq, True, offer.body.topic, (1, offer.seq), 0, 1)
            replies = [
                OfferStatus(offer.run, offer.seq, OfferOutcome.ACCEPTED, False),
                PermitRequest(claim, 1),
            ]
        elif received.permit.valid_ms:
            replies = [Answer(received.permit.claim, os.urandom(100))]
        for reply in replies:
            link.send(REQUEST_CHANNEL, msgspec.msgpack.encode(FromLeaf.of(received.requester, reply)))


class Fleet:
    """Two members, of which the leaves can dial only `hub`, and the leaves."""

    def __init__(self, daemons: Daemons, options: argparse.Namespace) -> None:
        self._options, self._home = options, daemons.home
        self.hub = daemons("hub").start()
        self.observer = daemons("observer")
        with self.hub.connect() as owner:
            owner.call("keyspace.create", name="prices")
            for start in range(0, options.keys, 500):
                numbers = range(start, min(start + 500, options.keys))
                owner.put_many({f"item/{it:06}": os.urandom(50).hex() for it in numbers}, keyspace="prices")
        self._recording = daemons.home / "requests"
        metered, recorder = ("--network", "metered"), patched(RECORDER.format(path=str(self._recording)))
        self.real = add_leaf(daemons, self.hub, "real", "read prices", options=metered, prefix=recorder)
        self._await_comparison()
        self.real.terminate()
        start_leaf(self.real, *metered, prefix=recorder)
        script = self._await_comparison()
        self.lights = [LightLeaf(script) for _ in range(options.leaves)]

    def _await_comparison(self, start: int = 0) -> list[bytes]:
        """Return the real leaf's requests from a line of the recording on, up to the end of their comparison."""

        def recorded() -> list[bytes]:
            requests = list(map(bytes.fromhex, self._recording.read_text().split("\n")[start:-1]))
            ends = (at for at, it in enumerate(requests, 1) if isinstance(decode_request(it), Compared))
            return requests[: next(ends, 0)]

        return wait_until(recorded, what="the real leaf to compare its keys")

    async def measure(self) -> None:
        started_s, started_bytes = time.monotonic(), link_bytes(self.real)
        credentials = await self._enroll()
        print(f"Enrolled in {time.monotonic() - started_s:.0f} s", flush=True)
        self.observer.start("--seed", self.hub.address, "--witness")
        before_mib = resident_mib(self.hub.pid)
        async with trio.open_nursery() as nursery:
            for light, credential in zip(self.lights, credentials, strict=True):
                nursery.start_soon(light.dialer(credential, Network(self._options.network), nursery).run)
            await self._until(lambda light: light.compared_s > 0)
            await trio.sleep(3)
            before_s = cpu_s(self.hub.pid)
            await trio.sleep(IDLE_S)
            show("CPU of the idle member", 100 * (cpu_s(self.hub.pid) - before_s) / IDLE_S, "%", 3)
            show(
                "Memory for each leaf",
                (resident_mib(self.hub.pid) - before_mib) / len(self.lights),
                "MiB",
                0.2,
            )
            until_s = started_s + self._options.traffic_seconds
            await trio.to_thread.run_sync(self._write_while, lambda: time.monotonic() < until_s, 0.1)
            per_day = (link_bytes(self.real) - started_bytes) / (time.monotonic() - started_s) * 86_400
            show(
                "IP bytes of the idle real leaf, while others enroll and write",
                per_day / 1e6,
                "MB a day",
                0.5,
            )
            await self._change_price()
            await trio.to_thread.run_sync(self._request_all)
            await self._restart()
            nursery.cancel_scope.cancel()

    async def _enroll(self) -> list[Credential]:
        """Enroll the light clients in groups, each of which redeems one user's ticket at the same time."""
        directories = [self._home / "light" / str(number) for number in range(len(self.lights))]
        for start in range(0, len(directories), LEAVES_OF_USER):
            with self.hub.connect() as owner:
                owner.call("user.add", name=(user := f"shops{start}"))
                owner.call("user.grant", name=user, level="read", scope="keys", keyspace="prices")
                owner.call("user.grant", name=user, level="read", scope="topics", prefix=b"ping")
                ticket = read_ticket(owner.call("ticket.create", user=user, uses=LEAVES_OF_USER)["ticket"])
            async with trio.open_nursery() as nursery:
                for directory in directories[start : start + LEAVES_OF_USER]:
                    nursery.start_soon(redeem_once, ticket, directory, ticket.addresses)
        return [Credential(directory, (self.hub.address,)) for directory in directories]

    async def _change_price(self) -> None:
        with self.hub.connect() as owner:
            started_s = time.monotonic()
            owner.put("item/000000", price := os.urandom(16), keyspace="prices")
        await self._until(lambda light: price in light.last_payload)
        show("A changed price reaches all", max(it.received_s for it in self.lights) - started_s, "s", 1)

    def _request_all(self) -> None:
        ids = [it["id"] for it in listed_leaves(self.hub) if it["user"] != "real"]
        with self.hub.connect() as owner:
            started_s = time.monotonic()
            results = owner.call("event.request", topic="ping", data=b"", to=ids)["results"]
        print(f"A request to all has ended after {time.monotonic() - started_s:.3g} s", flush=True)
        show(
            "Leaves without an answer in the default timeout",
            sum(it["status"] != "ok" for it in results),
            "",
            1,
        )

    async def _restart(self) -> None:
        await trio.to_thread.run_sync(self.hub.terminate)
        await self._until(lambda light: not light.compared_s)
        started_s, recorded = time.monotonic(), self._recording.read_text().count("\n")
        await trio.to_thread.run_sync(self.hub.start)
        logged = len(self.observer.log.read_text())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, self._list_until_current, started_s)
            slowest_s = await trio.to_thread.run_sync(
                self._write_while, lambda: not all(it.compared_s for it in self.lights), 0.02
            )
            await trio.to_thread.run_sync(self._await_comparison, recorded)
            show("All have compared their keys after a restart", time.monotonic() - started_s, "s", 120)
        show("The slowest write of a client meanwhile", slowest_s, "s", 1)
        doubts = re.findall(r"member\.(?:suspect|stalled|dead)", self.observer.log.read_text()[logged:])
        show("Suspicions by the second member", len(doubts), "", 1)
        print(f"CPU time of the member since its start: {cpu_s(self.hub.pid):.3g} s", flush=True)
        log = self.hub.log.read_text().rpartition(" daemon.started ")[2]
        for why, count in Counter(
            re.findall(r"(?:peer.refused .*detail|leaf.disconnected .*why)=(.*)", log)
        ).items():
            print(f"Connections that had to be repeated: {count}, because {why}", flush=True)

    def _list_until_current(self, started_s: float) -> None:
        """List all leaves again and again, as an impatient operator does."""

        def are_all_current() -> bool:
            return sum(it["current"] for it in listed_leaves(self.hub)) == len(self.lights) + 1

        wait_until(are_all_current, timeout_s=300)
        show("The member lists all as current", time.monotonic() - started_s, "s", 120)

    def _write_while(self, condition: Callable[[], bool], interval_s: float) -> float:
        """Write a key that no leaf holds, and return the longest time that this has taken."""
        slowest_s, deadline_s = 0.0, time.monotonic() + 600
        with self.hub.connect() as owner:
            while condition() and (started_s := time.monotonic()) < deadline_s:
                owner.put("elsewhere", os.urandom(100))
                slowest_s = max(slowest_s, time.monotonic() - started_s)
                Event().wait(interval_s)
        return slowest_s

    async def _until(self, condition: Callable[[LightLeaf], bool]) -> None:
        with trio.fail_after(300):
            while not all(map(condition, self.lights)):  # noqa: ASYNC110
                await trio.sleep(0.05)


def listed_leaves(member: Daemon) -> list[dict]:
    with member.connect() as owner:
        pages = [owner.call("leaf.list")]
        while pages[-1]["next"] is not None:
            pages.append(owner.call("leaf.list", after=pages[-1]["next"]))
    return [leaf for page in pages for leaf in page["items"]]


def link_bytes(leaf: Daemon) -> int:
    """Return the IP bytes of a leaf's only TCP connection so far, in both directions."""
    lines = subprocess.check_output(["ss", "-HtinpO"], text=True).splitlines()
    (line,) = (it for it in lines if f"pid={leaf.pid}," in it)
    counts = {name: int(count) for name, count in re.findall(r"\b(\w+):(\d+) ", line)}
    packets = counts["segs_in"] + counts["segs_out"]
    return counts["bytes_sent"] + counts["bytes_received"] + HEADER_BYTES * packets


def show(what: str, amount: float, unit: str, limit: float) -> None:
    print(f"{what}: {amount:.3g} {unit} ({'under' if amount < limit else 'NOT under'} {limit:g})", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--leaves", type=int, default=1000, help="the number of light clients")
    parser.add_argument("--keys", type=int, default=10_000, help="the length of the price list")
    parser.add_argument("--network", default="lan", help="the profile of the light clients")
    parser.add_argument("--traffic-seconds", type=float, default=310, help="how long to count the idle bytes")
    options = parser.parse_args()
    raise_file_limit(2 * options.leaves + 1024)
    print(
        f"1 real leaf and {options.leaves} light clients in one process, which repeat its requests over real TLS. "
        f"All read the same {options.keys} keys.",
        flush=True,
    )
    with tempfile.TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        trio.run(Fleet(daemons, options).measure)


if __name__ == "__main__":
    main()
