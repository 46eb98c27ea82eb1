"""Requests to a metered leaf whose tags change, whose responder is busy, or whose command prints much or nothing."""

import json
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from peernode.client import PeernodeError
from peernode.client.limits import VALUE_BYTES_MAX

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.leaves import invite_leaf, start_leaf
from ..harness.patched_daemon import patched
from ..harness.responders import command_for, replying, request, statuses
from .selected_leaves import PATIENT, add_leaf, await_row

ONE_SUMMARY = """
from peernode.features.leaves.summary import SummarySchedule
take = SummarySchedule.take
SummarySchedule.take = lambda self, *arguments: None if self._sent else take(self, *arguments)
"""
"""Makes a leaf send only the first summary of a link, as when a metered one has used up its burst."""
Chain = tuple[Daemon, Daemon]


def set_ring(daemon: Daemon, ring: str) -> None:
    with daemon.connect() as node:
        node.call("node.tags", set={"ring": ring})


@pytest.fixture(scope="module")
def chain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chain]:
    """A member, and its leaf `north`."""
    with daemons_in(tmp_path_factory.mktemp("chain")) as daemons:
        hub = daemons("hub").start()
        leaf = add_leaf(daemons, hub, "north", "--network=metered", "--tag=ring=0", code=ONE_SUMMARY)
        await_row(hub, tags={"ring": "0"})
        yield hub, leaf


def test_a_changed_tag_does_not_wait_for_a_summary(chain: Chain) -> None:
    """Each of more changes than a burst of summaries allows reaches the member."""
    hub, leaf = chain
    for ring in "abcdefgh":
        set_ring(leaf, ring)
        await_row(hub, tags={"ring": ring})


def test_a_waiting_request_is_checked_against_the_present_tags(chain: Chain, tmp_path: Path) -> None:
    """The leaf loses its tag after it has been selected, and before its paused responder can start."""
    hub, leaf = chain
    set_ring(leaf, "first")
    await_row(hub, tags={"ring": "first"})
    with replying(leaf, "shop.late", f"touch {tmp_path}/ran") as responder, ThreadPoolExecutor() as pool:
        responder.send_signal(signal.SIGSTOP)
        waiting = pool.submit(request, hub, "shop.late", "--tag=ring=first", PATIENT)
        wait_until(lambda: "shop.late" in hub.log.read_text(), what="the audit line")
        set_ring(leaf, "second")
        responder.send_signal(signal.SIGCONT)
        done = waiting.result()
    assert (done.returncode, done.stdout) == (8, "north  not selected: it does not have the tags now\n")
    assert not (tmp_path / "ran").exists()


def test_a_busy_responder_says_since_when(chain: Chain, tmp_path: Path) -> None:
    """The line and `health` name the time once a request is missed, and `health` recovers when the command ends."""
    hub, leaf = chain
    script = f"touch {tmp_path}/began; until [ -e {tmp_path}/gate ]; do sleep 0.1; done"
    with replying(leaf, "shop.hang", script), ThreadPoolExecutor() as pool:

        def is_reported() -> bool:
            health = subprocess.run(command_for(leaf, "health"), capture_output=True, text=True, check=False)
            return "`shop.hang` has been busy since 20" in health.stdout

        first = pool.submit(request, hub, "shop.hang", "--to=north", PATIENT)
        try:
            wait_until((tmp_path / "began").exists)
            assert not is_reported()
            missed = request(hub, "shop.hang", "--to=north", "--timeout=3s")
            wait_until(is_reported)
        finally:
            (tmp_path / "gate").touch()
        assert missed.stdout.startswith("north  not delivered: the responder has been busy for ")
        assert (first.result().returncode, first.result().stdout) == (0, "north  ok\n")
        assert not is_reported()


def test_output_is_shown_and_cut(chain: Chain) -> None:
    """A failure has its output, escaped, and a long output is a success that stays text. Both hold without `--to`."""
    hub, leaf = chain
    failing, long = r"printf 'half\033[2J\n'; echo full >&2; exit 3", "yes ä€ | head -c 900000"
    with replying(leaf, "shop.run", 'eval "$(cat)"'):
        for asker, name, selection in ((hub, "north", ["--to=north"]), (leaf, "box-north", [])):
            lines = request(asker, "shop.run", failing, *selection, PATIENT).stdout.splitlines()
            assert lines == [f"{name}  failed: exit 3", rf"{name}  half\x1b[2J", f"{name}  full"]
            done = request(asker, "shop.run", long, *selection, "--json", PATIENT)
            (result,) = json.loads(done.stdout)
            assert (done.returncode, result["truncated"], result["data"][:3]) == (0, True, "ä€\n")
            assert VALUE_BYTES_MAX - 4 < len(result["data"].encode()) <= VALUE_BYTES_MAX
        (result,) = json.loads(request(hub, "shop.run", failing, "--to=north", "--json", PATIENT).stdout)
    assert (result["stdout"], "data" in result) == ("half\x1b[2J", False)


def test_unknown_and_outdated_tags_skip_no_leaf(daemons: Daemons) -> None:
    """A leaf without a summary is asked, an absent one is named, and its new tag arrives with its next link."""
    hub = daemons("hub").start("--tag=ring=1")
    mute = add_leaf(daemons, hub, "mute", "--tag=ring=1", code=f"{ONE_SUMMARY}take = lambda *_: None")
    away = add_leaf(daemons, hub, "away", "--tag=ring=0")
    await_row(hub, user="away", tags={"ring": "0"})
    away.terminate()
    await_row(hub, user="away", connected=False)
    with replying(hub, "shop", "true"), replying(mute, "shop", "true"):
        asked = request(hub, "shop", "--tag=ring=1", PATIENT)
        set_ring(mute, "2")
        unselected = request(hub, "shop", "--tag=ring=1", "--batch=1", "--json", PATIENT)
    assert sorted(asked.stdout.splitlines()) == ["hub  ok", "mute  ok"]
    assert "not asked, because they are away and last had other tags: away\n" in asked.stderr
    assert (unselected.returncode, statuses(unselected)) == (0, {"mute": "not_selected", "hub": "ok"})
    start_leaf(away, "--tag=ring=1", prefix=patched(f"{ONE_SUMMARY}take = lambda *_: None"))
    await_row(hub, user="away", tags={"ring": "1"})


@pytest.mark.long
def test_a_node_that_has_heard_no_member_does_not_select(daemons: Daemons) -> None:
    """The other member may have changed its tags, or admitted further ones, while this node was stopped."""
    first, second = daemons.start("ab")
    first.terminate()
    second.terminate()
    with first.start().connect(timeout_s=DEADLINE_S) as node:
        for selection in ({"all": True}, {"tags": {"ring": "1"}}):
            with pytest.raises(PeernodeError, match="has not heard from the other members"):
                node.request_members("shop", **selection)
        assert [it.status for it in node.request_members("shop", to="a")] == ["no_responder"]
    second.start()
    wait_until(lambda: '"member"' in request(first, "shop", "--all", "--json", "--skip-away", PATIENT).stdout)


def test_a_replaced_box_is_not_selected(daemons: Daemons) -> None:
    """Its identity is still listed, but neither blocks a staged request nor makes its user's name ambiguous."""
    hub = daemons("hub").start()
    old = add_leaf(daemons, hub, "west", "--tag=role=shop")
    await_row(hub, tags={"role": "shop"})
    old.terminate()
    await_row(hub, connected=False)
    start_leaf(old, "--ticket", invite_leaf(hub, "west"), "--tag=role=shop")
    await_row(hub, replaced=True)
    with replying(old, "shop", "true"):
        for selection in ("--to=west", "--tag=role=shop"):
            done = request(hub, "shop", selection, "--batch=1", PATIENT)
            assert (done.returncode, done.stdout) == (0, "west  ok\n")
