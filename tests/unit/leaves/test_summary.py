"""The summary of a leaf is bounded in size and in rate, and a member survives any bytes in its place."""

from itertools import pairwise

import pytest

from peernode.features.leaves.summary import (
    SUMMARY_BURST,
    BridgeSummary,
    Summary,
    SummarySchedule,
    decode_summary,
    encode_summary,
)
from peernode.features.leaves.token_bucket import TokenBucket
from peernode.protocol.features.leaves.link import SUMMARY_BYTES_MAX


def test_a_large_summary_keeps_the_beginning_of_each_list() -> None:
    """Many long tags do not crowd out a stuck bridge or the first problem."""
    text = "\U0001f600" * 100
    bridges = [BridgeSummary("files", f"{it}{text}", "files", "stuck") for it in range(500)]
    tags = {f"{it}{text}": text for it in range(32)}
    encoded = encode_summary(Summary("shop", "0.5.0", False, tags, [text] * 50, bridges))
    summary = decode_summary(encoded)
    assert summary is not None and len(encoded) <= SUMMARY_BYTES_MAX
    assert (summary.is_cut, summary.problems[0], summary.bridges[0]) == (True, text, bridges[0])


@pytest.mark.parametrize(
    "sent", [b"", b"\x91" * 4096, b"\x96\xa1\xff\xa0\xc2\x80\x90\x90", b"\xdd\xff\xff\xff\xff"]
)
def test_garbage_is_no_summary(sent: bytes) -> None:
    """That includes deep nesting, invalid UTF-8 and a false length."""
    assert decode_summary(sent) is None


def test_a_leaf_that_keeps_changing_sends_one_summary_in_each_interval() -> None:
    """A long silence earns no more than one burst."""
    rate = TokenBucket(60, SUMMARY_BURST)
    assert sum(rate.take(1_000_000 + second) for second in range(3600)) == SUMMARY_BURST + 59


def test_a_metered_leaf_reports_a_new_checksum_without_the_long_pause() -> None:
    """A bridge that flaps uses up the metered rate, and the arrival of new prices is still told within seconds."""
    schedule = SummarySchedule(is_metered=True)

    def is_sent(state: str, total: str, second: int) -> bool:
        bridges = [BridgeSummary("files", "/srv/prices", "prices", state, total)]
        bridges.append(BridgeSummary("sql keep", "till.db", "till", "busy" if second % 3 else "idle"))
        return bool(schedule.take(Summary("shop", "0.5.0", True, {}, [], bridges), 1_000_000 + second))

    assert sum(is_sent("idle", "old", second) for second in range(3500)) == 1 + SUMMARY_BURST + 5
    assert [is_sent("busy", "new", 3500), is_sent("idle", "new", 3502)] == [False, True]
    assert sum(is_sent("idle", str(second), second) for second in range(3600, 7200)) <= SUMMARY_BURST + 60


def test_a_metered_leaf_reports_a_changed_problem_or_tag_without_the_long_pause() -> None:
    """A busy bridge has used up the metered rate. A problem that keeps coming and going is sent rarely."""
    schedule = SummarySchedule(is_metered=True)

    def is_sent(second: int, *problems: str, tag: str = "") -> bool:
        bridges = [BridgeSummary("sql keep", "till.db", "till", "busy" if second % 3 else "idle")]
        summary = Summary("shop", "0.6.0", not problems, {"a": tag}, [*problems], bridges)
        return bool(schedule.take(summary, 1_000_000 + second))

    for second in range(3500):
        is_sent(second)
    assert [is_sent(3500, "a"), is_sent(3502, "b"), is_sent(3504), is_sent(3506, "a")] == [True] * 4
    assert is_sent(3570, "a", tag="new")
    assert sum(is_sent(it, *["a"] * (it % 2), tag="new") for it in range(3600, 39_600)) <= 3 * (
        60 + SUMMARY_BURST
    )
    assert is_sent(39_660, "c", tag="new")


def test_a_metered_leaf_reports_the_end_of_each_busy_state_that_it_has_reported() -> None:
    """The member never shows a sender as busy for much longer than a minute after it was."""
    schedule, sent = SummarySchedule(is_metered=True), []
    for second in range(7200):
        bridges = [BridgeSummary("sql keep", "till.db", "till", "busy" if second % 30 < 5 else "idle")]
        if schedule.take(Summary("shop", "0.6.0", True, {}, [], bridges), 1_000_000 + second):
            sent.append((second, bridges[0].state))
    assert max(end - start for (start, state), (end, _) in pairwise(sent) if state == "busy") <= 70
