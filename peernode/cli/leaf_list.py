"""Reads the list of leaves, which a member returns in pages, and the problems of the members."""

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import click

from ..client import Client
from ..text.leaves import Leaf, MemberProblems
from ..text.terminal import elide
from .global_options import Duration
from .output import format_age

PROBLEM_CHARS_MAX = 870
"""The maximum length, in characters, of the text that lists a site's problems.

Together with the site's name, the duration and the number of omitted problems, the text must fit into one line of
an email header.
"""
away_option = partial(click.option, "--away", "away_ms", type=Duration(), metavar="10m")
"""Declares the option that sets `Patience.away_ms`."""
problems_option = partial(click.option, "--problems", "problem_ms", type=Duration(), metavar="10m")
"""Declares the option that sets `Patience.problem_ms`."""


class Patience(NamedTuple):
    """The values of --problems and --away: for how long a site may have a problem, and for how long it may be away.

    Without `away_ms`, an absence is a problem like any other.
    """

    problem_ms: int
    away_ms: int | None = None

    def is_absent(self, site: Leaf | MemberProblems) -> bool:
        """Return whether the site is away, and that has its own limit."""
        return self.away_ms is not None and site["absence_ms"] > 0

    def counted_ms(self, site: Leaf | MemberProblems) -> int:
        """Return the duration that is compared with a limit."""
        if self.away_ms is None:
            return site["problem_ms"]
        return site["absence_ms"] or site["other_problem_ms"]

    def is_exceeded(self, site: Leaf | MemberProblems) -> bool:
        limit_ms = self.away_ms if self.away_ms is not None and self.is_absent(site) else self.problem_ms
        return self.counted_ms(site) > limit_ms


def all_leaves(node: Client, *, with_expected: bool = False) -> Iterator[Leaf]:
    """Yield all leaves that the daemon knows, fetching them page by page.

    With `with_expected`, also yield a row for each site that should send a database but has no leaf.
    """
    after: str | None = ""
    while after is not None:
        page = node.call("leaf.list", after=after, expected=with_expected)
        yield from page["items"]
        after = page["next"]


def member_problems(node: Client) -> list[MemberProblems]:
    members: list[MemberProblems] = node.call("members.problems")
    return members


def problem_text(site: Leaf | MemberProblems, patience: Patience) -> str:
    """Return the duration and the problems of a site as one line, which is safe to pass to a mail command.

    It never begins with an option or an escape of `mail`, and has no backslash that `echo` could make a line break.
    """
    text = f"for {format_age(patience.counted_ms(site))}: {joined_problems(site)}"
    return "".join(char if char.isprintable() and char != "\\" else "?" for char in text)


def joined_problems(site: Leaf | MemberProblems) -> str:
    """Join as many of a site's problems as fit whole, so that none loses its remedy, and count the others."""
    problems = [elide(problem, PROBLEM_CHARS_MAX) for problem in site["site_problems"]]
    more = ""
    while len(text := "; ".join(problems)) > PROBLEM_CHARS_MAX:
        problems.pop()
        more = f"; and {len(site['site_problems']) - len(problems)} more"
    return text + more
