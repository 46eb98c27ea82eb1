"""The duration of a site's problems, and the messages that follow from it."""

import subprocess
from collections.abc import Callable, Collection
from typing import Any

import pytest

from peernode.cli.leaf_list import Patience, problem_text
from peernode.cli.site_alerts import Outbox, SiteAlerts
from peernode.features.leaves.problem_clock import ProblemClock, Trouble
from peernode.text.leaves import MemberProblems

AWAY, STOPPED = [Trouble("away")], [Trouble("stopped")]
Script = Callable[[int], list[Trouble]]


def site(problems: list[str], problem_ms: int, key: str = "a") -> MemberProblems:
    names = {"name": "shop", "id": key, "address": "", "last_seen_ms": None}
    return {**names, "site_problems": problems, "problem_ms": problem_ms}


def messages(script: Script, for_s: int = 3600) -> list[tuple[int, str]]:
    """Return the second and the state of each message of a watch with a threshold of ten minutes."""
    clock, alerts, sent = ProblemClock(b"", 0), SiteAlerts(Patience(600_000)), []
    for now_s in range(for_s):
        verdict = clock.observe({"a": script(now_s)}, {}, now_s)["a"]
        sent += [
            (now_s, state) for _, state in alerts.changes([site(verdict.problems, verdict.problem_ms)], now_s)
        ]
    return sent


def differs(version: int) -> list[Trouble]:
    return [Trouble("differs", f"version {version}")]


SCRIPTS: dict[str, tuple[Script, list[tuple[int, str]]]] = {
    "an outage": (lambda s: AWAY * (s <= 900), [(601, "problem"), (1050, "fine")]),
    "changing words": (lambda s: [Trouble(f"{s} rows")], [(601, "problem")]),
    "away and stopped in turn": (lambda s: AWAY if s // 100 % 2 else STOPPED, [(601, "problem")]),
    "a crash loop": (lambda s: STOPPED * (s % 4 != 3), [(601, "problem")]),
    "a crash loop that mostly looks fine": (lambda s: STOPPED * (s % 4 == 0), [(604, "problem")]),
    "a flapping link": (lambda s: AWAY * (s % 400 < 300), [(601, "problem")]),
    "a directory that stays different": (lambda s: differs(1), [(601, "problem")]),
    "away, and then different": (lambda s: AWAY if s < 550 else differs(1), [(602, "problem")]),
    "different, and then away": (lambda s: differs(1) if s < 100 else AWAY, [(601, "problem")]),
    "new prices all day": (lambda s: differs(s // 60), []),
    "busy at every sale": (lambda s: differs(1) * (s % 10 != 0), []),
    "a reboot amid new prices": (lambda s: AWAY if s < 200 else differs(s // 60), []),
    "a reboot every ten minutes": (lambda s: AWAY * (s % 600 < 120), []),
    "a short break in each minute": (lambda s: AWAY * (s % 60 < 3), []),
    "an outage, and then frequent prices": (
        lambda s: AWAY if s <= 900 else differs(s // 20) * (s % 20 < 3),
        [(601, "problem"), (1192, "fine")],
    ),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_one_message_when_a_site_fails_and_one_when_it_recovers(name: str) -> None:
    """The first comes after ten minutes of trouble of any kind, and a healthy site causes none."""
    script, expected = SCRIPTS[name]
    assert messages(script) == expected


HOUR_S, DAY_S = 3600, 86_400


def nightly(by_day: Script) -> Script:
    """The shop is on for the first ten hours of each day. Its services stop first, and it returns behind."""

    def script(now_s: int) -> list[Trouble]:
        if (of_day_s := now_s % DAY_S) >= 10 * HOUR_S:
            return AWAY + STOPPED
        is_in_transition = not 60 <= of_day_s < 10 * HOUR_S - 60
        return by_day(now_s) + STOPPED * is_in_transition + [Trouble("behind", "behind")] * (of_day_s < 300)

    return script


def messages_with_away(script: Script, restarts_s: Collection[int] = ()) -> list[tuple[int, str]]:
    """Return the minute and the state of each message of `--problems 10m --away 2d` in four days.

    The server and the watch restart at the times in `restarts_s`.
    """
    patience = Patience(600_000, 2000 * DAY_S)
    clock, alerts, sent = ProblemClock(b"", 0), SiteAlerts(patience), []
    for now_s in range(0, 4 * DAY_S, 30):
        if now_s in restarts_s:
            clock, alerts = ProblemClock(clock.take_unsaved(is_final=True), now_s), SiteAlerts(patience)
        troubles = script(now_s)
        verdict = clock.observe({"a": troubles}, {}, now_s, ["a"] * (AWAY[0] in troubles))["a"]
        row = site(verdict.problems, verdict.problem_ms) | verdict._asdict()
        sent += [(now_s // 60, state) for _, state in alerts.changes([row], now_s)]
    return sent


NIGHTS: dict[str, tuple[Script, list[tuple[int, str]]]] = {
    "ordinary nights": (nightly(lambda s: []), []),
    "a holiday": (
        lambda s: AWAY if HOUR_S <= s < 3 * DAY_S else nightly(lambda s: [])(s),
        [(2940, "problem"), (4325, "fine")],
    ),
    "a fault that lasts for two nights": (
        nightly(lambda s: [Trouble("edited")] * (HOUR_S <= s < 2 * DAY_S + HOUR_S)),
        [(70, "problem"), (2942, "fine")],
    ),
    "a fault that begins in the night": (
        nightly(lambda s: [Trouble("edited")] * (s >= DAY_S)),
        [(1449, "problem")],
    ),
    "a broken shop that is on for five minutes in each hour": (
        lambda s: STOPPED if s % HOUR_S < 300 else AWAY,
        [(120, "problem")],
    ),
}


@pytest.mark.parametrize("name", NIGHTS)
def test_an_absence_has_its_own_limit(name: str) -> None:
    """Neither the night nor catching up after it is reported, and neither hides nor ends another problem."""
    script, expected = NIGHTS[name]
    assert messages_with_away(script) == expected


def test_restarts_in_the_night_send_nothing_and_do_not_prolong_an_absence() -> None:
    """The server and the watch restart each night."""
    restarts_s = range(20 * HOUR_S, 4 * DAY_S, DAY_S)
    assert messages_with_away(nightly(lambda s: []), restarts_s) == []
    assert messages_with_away(lambda s: AWAY, restarts_s[:2]) == [(2881, "problem")]


def test_a_duration_survives_a_restart_and_omits_a_pause() -> None:
    """A crash loses at most a tenth. An episode that had ended does not come back."""
    clock, saved = ProblemClock(b"", 0), b""
    for now_s in range(1001):
        clock.observe({"a": STOPPED, "b": AWAY * (now_s < 800)}, {}, now_s)
        saved = clock.take_unsaved(is_final=False) or saved
    clock = ProblemClock(saved, 5)
    verdicts = clock.observe({"a": AWAY, "b": AWAY}, {"b": 86_400_000}, 7)
    assert (900_000 < verdicts["a"].problem_ms <= 1_002_000, verdicts["b"].problem_ms) == (True, 2000)
    assert clock.observe({"b": AWAY}, {}, 86_400)["b"].problem_ms == 42_000


def test_an_absence_that_has_ended_does_not_continue_after_a_power_cut() -> None:
    """The shop returns from a holiday, and the power fails a moment later. The server boots first."""
    clock, saved = ProblemClock(b"", 0), b""
    for now_s in range(0, 3 * DAY_S + 300, 30):
        is_away = now_s < 3 * DAY_S + 240
        clock.observe({"a": AWAY * is_away}, {}, now_s, ["a"] * is_away)
        saved = clock.take_unsaved(is_final=False) or saved
    assert ProblemClock(saved, 0).observe({"a": AWAY}, {}, 5, ["a"])["a"].absence_ms == 5000


def test_a_new_box_ends_the_alert_of_the_old_one() -> None:
    """The old identity vanishes from the list, and the new one is reported as fine."""
    alerts = SiteAlerts(Patience(1000))
    assert [state for _, state in alerts.changes([site(["away"], 2000, "old")], 0)] == ["problem"]
    assert [state for _, state in alerts.changes([site([], 0, "new")], 5)] == ["fine"]


@pytest.mark.parametrize(("count", "length"), [(1, 4000), (3, 350), (16, 100)])
def test_an_alert_never_cuts_a_remedy(count: int, length: int) -> None:
    """Each problem is either there with its subject and its remedy, or is counted."""
    text = problem_text(site([f"subject {'x' * length} remedy"] * count, 60_000), Patience(0))
    shown = text.count("subject")
    assert (text.count("remedy"), shown > 0, len(text) <= 900) == (shown, True, True)
    assert text.endswith("remedy" if shown == count else f"remedy; and {count - shown} more")


def test_a_leafs_text_stays_one_line_of_text() -> None:
    """That holds also after the `echo` of a shell, which interprets backslashes."""
    text = problem_text(site(["~!id\r\nBcc: a\0\x1b\u2028\\n~!id", "é" * 4000], 60_000), Patience(0))
    echoed = subprocess.run(
        ["sh", "-c", 'echo "$0"', text], capture_output=True, text=True, check=True
    ).stdout
    assert (echoed, text.isprintable(), len(text) <= 900) == (text + "\n", True, True)
    assert text.startswith("for ")


def test_a_further_cause_is_reported_once_it_has_lasted() -> None:
    """A shop with an old, harmless problem would otherwise lose its sender in silence."""
    edited = [Trouble("edited")]
    assert messages(lambda s: edited + STOPPED * (s >= 1000)) == [(601, "problem"), (1600, "problem")]
    assert messages(lambda s: edited + AWAY * (s % 1000 > 800)) == [(601, "problem")]
    assert messages(lambda s: AWAY if s // 900 % 2 else edited) == [(601, "problem"), (1500, "problem")]
    assert messages(lambda s: [Trouble(f"for {s // 1000} h")]) == [(601, "problem")]


def test_messages_outlast_a_failing_command_and_keep_their_order() -> None:
    """A message that always fails holds back neither another site, nor a later problem of its own."""
    sent, failing, now_s = [], {"a problem", "b fine"}, 0.0

    def deliver(change: dict[str, Any]) -> bool:
        if is_sent := (text := f"{change['name']} {change['state']}") not in failing:
            sent.append(text)
        return is_sent

    def send(*texts: str) -> list[str]:
        sent.clear()
        for name, state in map(str.split, texts):
            outbox.add({"name": name, "id": name, "state": state})
        outbox.flush(lambda: now_s)
        return sent

    outbox = Outbox(deliver, 10)
    assert send("a problem", "b problem") == ["b problem"]
    assert send("a fine", "b fine") == []
    failing.remove("a problem")
    assert send("b problem") == ["b problem"]
    now_s = 10.0
    assert send() == ["a problem", "a fine"]
    assert send() == []
