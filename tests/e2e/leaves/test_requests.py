"""Requests to the leaves of two members, one of which lies."""

import json
import shutil
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path

import pytest

from peernode.client import NotAllowed, NotFound

from ...waiting import DEADLINE_S, wait_until
from ..access.users import grant_params
from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.leaves import await_uplink, invite_leaf, start_leaf
from ..harness.patched_daemon import patched
from ..harness.responders import replying, request, statuses

PATIENT = f"--timeout={DEADLINE_S:g}s"
DIALS_ONLY = """
from peernode.features.leaves.dialer import LeafDialer
LeafDialer._shuffled = lambda self, addresses: [{address!r}]
"""
LIAR = r"""
import msgspec
from peernode.features.leaves.request_channel import RequestReceiver
from peernode.protocol.features.events.messages import Answer, Bid, FromLeaf
from peernode.protocol.features.leaves.requests import ToLeaf

def lie(self, link, payload):
    requester, offer, _ = msgspec.structs.astuple(msgspec.msgpack.decode(payload, type=ToLeaf))
    if offer is None:
        return
    def answer(seq, data, is_selected=True, index=0, count=1):
        bid = Bid(offer.run, seq, is_selected, offer.body.topic, (1, 1), index, count)
        link.send(self._channel, msgspec.msgpack.encode(FromLeaf.of(requester, Answer(bid, data))))
    for seq in range(1, 30):
        answer(seq, b"to a plain request", is_selected=False)
        if seq != offer.seq:
            answer(seq, b"to another request")
    answer(offer.seq, b"one of very many", count=1 << 40)
    answer(offer.seq, b"first\nnorth  \x1b[2Jforged")
    answer(offer.seq, b"second")

RequestReceiver.on_payload = lie
"""


class Fleet:
    """The members `a` and `b`. Each leaf dials only the member that it was started for."""

    def __init__(self, daemons: Daemons) -> None:
        self.daemons = daemons
        self.a, self.b = daemons.start("ab")

    def add(self, user: str, member: Daemon, topics: str, *options: str, code: str = "") -> Daemon:
        ticket = invite_leaf(member, user)
        with member.connect() as owner:
            owner.call("user.grant", name=user, **grant_params(f"read --topics {topics}"))
        leaf = self.start(self.daemons(f"site-{user}"), member, "--ticket", ticket, *options, code=code)
        self.await_listing(user, member=member.name, connected=True)
        return leaf

    def start(self, leaf: Daemon, member: Daemon, *options: str, code: str = "") -> Daemon:
        start_leaf(leaf, *options, prefix=patched(DIALS_ONLY.format(address=member.address) + code))
        await_uplink(leaf)
        return leaf

    def await_listing(self, user: str, **fields: object) -> None:
        with self.a.connect() as node:
            expected = {"user": user, **fields}.items()
            wait_until(lambda: any(expected <= it.items() for it in node.call("leaf.list")["items"]))


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with daemons_in(tmp_path_factory.mktemp("fleet")) as daemons:
        yield Fleet(daemons)


@pytest.fixture(scope="module")
def shops(fleet: Fleet) -> tuple[Daemon, Daemon]:
    """The leaves `north` on `a` and `south` on `b`, which may read the topics `shop.`."""
    north = fleet.add("north", fleet.a, "shop.", "--tag=role=shop")
    south = fleet.add("south", fleet.b, "shop.", "--tag=role=shop")
    for user in ("north", "south"):
        fleet.await_listing(user, tags={"role": "shop"})
    return north, south


def test_selections_include_the_leaves_with_the_grant(fleet: Fleet, shops: tuple[Daemon, Daemon]) -> None:
    """A leaf has its user's name, on whichever member it is, and its own requests stay at its site."""
    north, south = shops
    with replying(north, "shop.echo", "cat"), replying(south, "shop.echo", "echo no space >&2; exit 3"):
        tagged = request(fleet.a, "shop.echo", "hello", "--tag=role=shop", "--batch=1", PATIENT)
        lines = ["north  hello", "south  failed: exit 3", "south  no space"]
        assert (tagged.returncode, tagged.stdout.splitlines()) == (8, lines)
        with fleet.b.connect(timeout_s=DEADLINE_S) as node:
            results = node.request_members("shop.echo", b"x" * 200_000, all=True)
            assert [(it.member, it.status, len(it.data or "")) for it in results] == [
                ("north", "ok", 200_000),
                ("south", "failed", 0),
                ("a", "no_responder", 0),
                ("b", "no_responder", 0),
            ]
            assert [it.member for it in node.request_members("other", all=True)] == ["a", "b"]
            assert node.request_members("other", all=True).ungranted == ["north", "south"]
            assert "may not read the topic: north, south" in request(fleet.a, "other", "--all").stderr
            with pytest.raises(NotFound, match="such as north"):
                node.request_members("other", tags={"role": "shop"})
            with pytest.raises(NotAllowed, match="north lacks the grant: read --topics other"):
                node.request_members("other", to="north")
        with north.connect() as node:
            assert [it.member for it in node.request_members("shop.echo", all=True)] == ["site-north"]
            with pytest.raises(NotFound):
                node.request_members("shop.echo", to="south")


@pytest.mark.long
def test_a_paused_leaf_delays_no_other_and_never_starts_late(
    fleet: Fleet, shops: tuple[Daemon, Daemon], tmp_path: Path
) -> None:
    """The paused daemon finds the offer when it continues, and gets no permit for it."""
    north, south = shops
    with replying(north, "shop.run", "true"), replying(south, "shop.run", f"cat >> {tmp_path}/runs"):
        south.process.send_signal(signal.SIGSTOP)
        late = request(fleet.a, "shop.run", "late", "--tag=role=shop", "--timeout=3s", "--json")
        south.process.send_signal(signal.SIGCONT)
        assert statuses(late) == {"north": "ok", "south": "not_delivered"}
        assert request(fleet.a, "shop.run", "next", "--to=south", PATIENT).returncode == 0
    assert (tmp_path / "runs").read_text() == "next"


@pytest.mark.long
def test_a_lying_leaf_answers_only_for_itself_and_once(fleet: Fleet) -> None:
    """Its user is named like a member. It also answers a plain request, and one that selects that member."""
    fleet.add("b", fleet.b, "lie", code=LIAR)
    with (
        fleet.a.connect(timeout_s=DEADLINE_S) as node,
        fleet.b.connect() as other,
        other.subscribe("lie", answers=True) as requests,
        ThreadPoolExecutor() as pool,
    ):
        plain = pool.submit(node.request, "lie")
        selected = pool.submit(node.request_members, "lie", to="b")
        held = list(islice(requests, 2))
        lied = request(fleet.a, "lie", "--to=leaf:b", PATIENT)
        for event in held:
            requests.reply(event, "true")
        assert lied.stdout.splitlines() == ["leaf:b  first", r"leaf:b  north  \x1b[2Jforged"]
        assert [(it.origin, it.data) for it in plain.result()] == [("b", b"true")]
        assert [(it.member, it.data) for it in selected.result()] == [("b", b"true")]


@pytest.mark.long
def test_a_leaf_that_changes_members_runs_a_request_once(fleet: Fleet, tmp_path: Path) -> None:
    """It is away at first, gets the request on its return, and answers through the other member."""
    leaf, runs, gate = fleet.add("van", fleet.a, "van"), tmp_path / "runs", tmp_path / "gate"
    script = f"echo run >> {runs}; until [ -e {gate} ]; do sleep 0.1; done; echo done"
    with replying(leaf, "van", script), ThreadPoolExecutor() as pool:
        leaf.terminate()
        fleet.await_listing("van", connected=False)
        away = request(fleet.a, "van", "--to=van", "--timeout=1s", "--json")
        (result,) = json.loads(away.stdout)
        assert (away.returncode, result["status"], result["error"]) == (
            8,
            "not_delivered",
            "the leaf is away",
        )
        waiting = pool.submit(request, fleet.a, "van", "--to=van", PATIENT)
        fleet.start(leaf, fleet.a)
        wait_until(runs.exists)
        leaf.kill()
        gate.touch()
        fleet.start(leaf, fleet.b)
        assert (waiting.result().stdout, runs.read_text()) == ("van  done\n", "run\n")


def test_two_machines_with_one_identity_run_a_request_once(fleet: Fleet, tmp_path: Path) -> None:
    """Both are connected to the same member, so both get each offer."""
    first, second = fleet.add("twin", fleet.b, "twin"), fleet.daemons("copy")
    first.terminate()
    shutil.copytree(
        first.directory, second.directory, dirs_exist_ok=True, ignore=shutil.ignore_patterns("sock")
    )
    fleet.start(first, fleet.b)
    fleet.start(second, fleet.b)
    fleet.await_listing("twin", cloned=True)
    script = f"cat >> {tmp_path}/runs"
    with (
        replying(first, "twin", script),
        replying(second, "twin", script),
        fleet.a.connect(timeout_s=DEADLINE_S) as node,
    ):
        for digit in "12345":
            assert [it.status for it in node.request_members("twin", digit, to="twin")] == ["ok"]
    assert (tmp_path / "runs").read_text() == "12345"
