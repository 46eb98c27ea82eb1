"""Reads the list of leaves, which a member returns in pages, and the problems of the members."""

from __future__ import annotations

from collections.abc import Iterator

from ..client import Client, PeernodeError
from ..text.leaves import Leaf, MemberProblems
from ..text.terminal import truncate
from .output import format_age

PROBLEM_COLUMNS_MAX = 900
"""The maximum length, in characters, of the text that lists a site's problems.

Together with the site's name, the text must fit into one line of an email header.
"""


def all_leaves(node: Client, *, with_expected: bool = False) -> Iterator[Leaf]:
    """Yield all leaves that the daemon knows, fetching them page by page.

    With `with_expected`, also yield a row for each site that should send a database but has no leaf, if the daemon
    supports that.
    """
    is_asked = with_expected and "members.problems" in node.call("api.info")["methods"]
    after: str | None = ""
    while after is not None:
        page = node.call("leaf.list", after=after, **({"expected": True} if is_asked else {}))
        yield from page["items"]
        after = page["next"]


def member_problems(node: Client) -> list[MemberProblems]:
    """Return each member's problems. Raises PeernodeError if the daemon is older than version 0.6."""
    try:
        members: list[MemberProblems] = node.call("members.problems")
    except PeernodeError as error:
        if error.code != "unknown_method":
            raise
        raise PeernodeError(
            "--problems needs a daemon of version 0.6 or later",
            code=error.code,
            hint="restart the daemon with this version, or use --away",
        ) from None
    return members


def problem_text(site: Leaf | MemberProblems) -> str:
    """Return the duration and the problems of a site as one line, which is safe to pass to a mail command.

    It never begins with an option or an escape of `mail`, and has no backslash that `echo` could make a line break.
    """
    text = f"for {format_age(site['problem_ms'])}: {'; '.join(site['site_problems'])}"
    plain = "".join(
        char if char.isprintable() and char != "\\" else "?" for char in text[: PROBLEM_COLUMNS_MAX + 1]
    )
    return truncate(plain, PROBLEM_COLUMNS_MAX)
