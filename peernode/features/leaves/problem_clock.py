"""Measures for how long each site (a leaf or a member) has had problems.

Only this node's monotonic clock is used, so neither a wrong wall clock nor the times that a leaf reports affect a
duration. The time during which this node was stopped does not count, and a pause counts as at most `STEP_MAX_S`. A
site's problems form one *episode*, whatever their causes, until the site has been healthy for about as long as the
episode has lasted.

For sites that are switched off at times, the current absence and the other problems are also measured separately.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

import msgspec

from ...text.leaves import CALM_MAX_S

CALM_MIN_S = 5.0
"""A site must be fine for longer than this before its problems count as over.

A command that keeps crashing looks fine for a moment.
"""
STALLED_S = 150.0
"""A normally transient state, such as busy, counts as a fault after this time without progress.

A busy leaf reports its progress once a minute.
"""
RELAPSES_MIN = 3
"""After a site has recovered and failed again so many times, it is listed as failing even while it looks fine."""
STEP_MAX_S = 40.0
"""The most time that one interval between two checks adds to the duration of a site's problem.

A longer interval means that this node was paused.
"""
SAVE_RANGE_S, SAVE_SHARE = (2.0, 900.0), 0.1
"""The bounds of the interval at which the durations of the sites' problems are saved, and the factor that sets it.

Within those bounds, the interval is `SAVE_SHARE` times the shortest duration. A crash shortens the durations by up to
one interval.
"""


class Trouble(NamedTuple):
    """A problem of a site: either a fault, or a transient state such as "busy", which healthy sites have too.

    A transient state (a *delay*) has a `progress` text, and its age starts again from zero whenever that text
    changes. It is not listed until its age reaches `unlisted_s`.
    """

    text: str
    progress: str | None = None
    unlisted_s: float = 0.0


class Verdict(NamedTuple):
    """A site's problems and their durations, as in the fields of `Leaf`."""

    problems: list[str]
    problem_ms: int
    absence_ms: int = 0
    other_problem_ms: int = 0


class Episode(msgspec.Struct, array_like=True):
    """A period in which a site has had faults, with at most short pauses between them.

    `lasted_s` is the time from the first fault to the latest one, whose text is `cause`. `calm_s` is the time since
    then.
    """

    lasted_s: float
    cause: str = ""
    calm_s: float = 0.0
    relapses: int = 0


class SiteHistory(msgspec.Struct, array_like=True):
    """One site's current period of faults, if any, and the age of each of its transient states, such as busy.

    `while_present` is the same history on a clock that is paused while the site is absent.
    """

    episode: Episode | None = None
    delays_s: dict[str, float] = {}
    absence_s: float = 0.0
    while_present: SiteHistory | None = None

    def advance(self, troubles: Sequence[Trouble], step_s: float, away_s: float, is_absent: bool) -> Verdict:
        verdict = self._advance(troubles, step_s, away_s)
        if is_absent:
            self.absence_s += step_s
            return verdict._replace(absence_ms=max(1, round(1000 * self.absence_s)))
        self.absence_s = 0.0
        self.while_present = self.while_present or SiteHistory()
        return verdict._replace(other_problem_ms=self.while_present._advance(troubles, step_s, 0).problem_ms)

    def _advance(self, troubles: Sequence[Trouble], step_s: float, away_s: float) -> Verdict:
        earlier = {progress: age_s + step_s for progress, age_s in self.delays_s.items()}
        self.delays_s = {
            trouble.progress: earlier.get(trouble.progress, 0.0) for trouble in troubles if trouble.progress
        }
        delay_s = max(self.delays_s.values(), default=0.0)
        listed = [
            trouble.text
            for trouble in troubles
            if not trouble.progress or self.delays_s[trouble.progress] >= trouble.unlisted_s
        ]
        episode = self.episode
        if delay_s >= STALLED_S or not all(trouble.progress for trouble in troubles):
            if episode is None:
                episode = self.episode = Episode(max([min(away_s, step_s), *earlier.values()]))
            else:
                episode.relapses += episode.calm_s > 0
                episode.lasted_s, episode.calm_s = episode.lasted_s + episode.calm_s + step_s, 0.0
            episode.cause = listed[0]
        elif episode is not None:
            episode.calm_s += step_s
            if episode.calm_s - delay_s > min(max(episode.lasted_s, CALM_MIN_S), CALM_MAX_S):
                episode = self.episode = None
        if episode is not None:
            delay_s = episode.lasted_s + min(delay_s, episode.calm_s)
            if episode.calm_s and episode.relapses >= RELAPSES_MIN:
                listed.append(f"keeps failing: {episode.cause}")
        return Verdict(listed, max(1, round(1000 * delay_s)) if listed else 0)


class ProblemClock:
    """Tracks how long each of a set of sites, such as all leaves or all members, has had problems.

    `saved` is the state to resume from, as an earlier call of `take_unsaved` has returned it, or is empty.
    """

    def __init__(self, saved: bytes, now_s: float) -> None:
        self._sites: dict[str, SiteHistory] = {}
        with suppress(msgspec.DecodeError):
            self._sites = msgspec.json.decode(saved, type=dict[str, SiteHistory])
        self._observed_s = self._saved_s = now_s
        self._saved_sites = self._absences()

    def observe(
        self,
        troubles: Mapping[str, Sequence[Trouble]],
        away_ms: Mapping[str, int],
        now_s: float,
        absent: Collection[str] = (),
    ) -> dict[str, Verdict]:
        """Record the current problems of all sites, and return the problems to list for each, with their duration.

        Sites that are not in `troubles` are forgotten. `away_ms` says for how long each site has been disconnected. A
        new period of faults is backdated by that time, but not to before the previous call. The sites in `absent`
        may simply be switched off.
        """
        step_s, self._observed_s = min(now_s - self._observed_s, STEP_MAX_S), now_s
        self._sites = {site: self._sites.get(site) or SiteHistory() for site in troubles}
        return {
            site: history.advance(troubles[site], step_s, away_ms.get(site, 0) / 1000, site in absent)
            for site, history in self._sites.items()
        }

    def take_unsaved(self, *, is_final: bool) -> bytes | None:
        """Return the encoded durations of all problems if it is time to save them, or else None.

        Transient states, such as busy, cause no periodic writes by themselves.
        """
        episodes, (shortest_s, longest_s) = self._episodes(), SAVE_RANGE_S
        intervals_s = (
            min(max(SAVE_SHARE * episode.lasted_s, shortest_s), longest_s) for episode in episodes.values()
        )
        troubled = {
            site: history for site, history in self._sites.items() if history.episode or history.delays_s
        }
        is_due = self._observed_s >= self._saved_s + min(intervals_s, default=inf)
        if not (is_due or self._absences() != self._saved_sites or (is_final and troubled)):
            return None
        self._saved_s, self._saved_sites = self._observed_s, self._absences()
        return msgspec.json.encode(troubled)

    def _absences(self) -> dict[str, bool]:
        """Return whether each site that has an episode is absent.

        A return is saved at once. After a crash, the next absence would otherwise continue the one that has ended.
        """
        return {site: history.absence_s > 0 for site, history in self._sites.items() if history.episode}

    def _episodes(self) -> dict[str, Episode]:
        return {site: history.episode for site, history in self._sites.items() if history.episode}
