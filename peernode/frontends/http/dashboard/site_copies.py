"""Counts the leaves' copies of each directory and database, so that the dashboard needs no row for each leaf.

The keyspaces that belong to one leaf each, such as `till/shop17`, are counted together under a pattern like `till/*`.
"""

from collections import defaultdict
from collections.abc import Iterable
from pathlib import PurePath
from typing import NamedTuple, TypedDict

from ....bridge_reports import COMMANDS, Report
from ....limits import DASHBOARD_BRIDGES_MAX
from ....text.leaves import Leaf, LeafBridge

NAMED_COPIES_MAX = 3
"""How many outdated copies of one directory or database the dashboard names. The list of leaves has the others."""


class OtherCopy(TypedDict):
    """A leaf's copy that is not known to be up to date. `equal` is as in the leaf's row.

    For a keyspace that has no sender, `user` is the name of the keyspace.
    """

    user: str
    state: str
    equal: bool | None


class SiteCopies(TypedDict):
    """A summary of the leaves' copies of one keyspace, or of all keyspaces that match a pattern.

    Of the `count` copies, `current` are up to date, and `others` lists up to `NAMED_COPIES_MAX` of the rest. `place`
    is the path at which a member keeps its own copy, or None if no member has one.
    """

    command: str
    keyspace: str
    place: str | None
    count: int
    current: int
    others: list[OtherCopy]


class Subject(NamedTuple):
    """The command and keyspace that identify one replicated directory or database across nodes."""

    command: str
    keyspace: str


def site_copies(
    leaves: list[Leaf], reports: Iterable[tuple[str, Report]], expected: Iterable[str] = ()
) -> list[SiteCopies]:
    """Summarize the leaves' copies of directories and databases.

    `reports` has the kind and the status report of each `files` and `sql` command on the members. Each of the
    `expected` keyspaces counts even if no leaf sends to it. The summaries with the most copies come first, and each
    names its copies in the order of `leaves`.
    """
    members, copies = MemberPlaces(reports), list[tuple[Subject, str, str | None, bool | None]]()
    users = defaultdict[Subject, set[str]](set)
    for leaf in leaves:
        for bridge in leaf["bridges"]:
            subject = Subject(bridge["command"], bridge["keyspace"])
            users[subject].add(leaf["user"])
            state = _state_of(leaf, bridge, has_member_copy=members.place_of(subject) is not None)
            copies.append((subject, leaf["user"], state, bridge["equal"]))
    unsent = {Subject(COMMANDS["keep"], keyspace) for keyspace in expected} - users.keys()
    copies += ((subject, subject.keyspace, "no sender", None) for subject in sorted(unsent))
    summaries: dict[Subject, SiteCopies] = {}
    for subject, user, state, equal in copies:
        name = _pattern_of(subject.keyspace, user) if len(users[subject]) <= 1 else subject.keyspace
        summary = summaries.setdefault(
            Subject(subject.command, name),
            SiteCopies(command=subject.command, keyspace=name, place=None, count=0, current=0, others=[]),
        )
        summary["place"] = summary["place"] or members.place_of(
            subject, is_one_of_many=name != subject.keyspace
        )
        summary["count"] += 1
        summary["current"] += state is None
        if state and len(summary["others"]) < NAMED_COPIES_MAX:
            summary["others"].append({"user": user, "state": state, "equal": equal})
    return sorted(summaries.values(), key=lambda copies: -copies["count"])[:DASHBOARD_BRIDGES_MAX]


class MemberPlaces:
    """Finds the path at which a member's running `files` or `sql` command keeps its copy of a keyspace."""

    def __init__(self, reports: Iterable[tuple[str, Report]]) -> None:
        self._places: dict[Subject, str] = {}
        self._collections: dict[Subject, str] = {}
        for kind, report in reports:
            places = self._collections if report.get("collects") else self._places
            place = report["place"].encode(errors="backslashreplace").decode()
            places.setdefault(Subject(COMMANDS[kind], report["keyspace"]), place)

    def place_of(self, subject: Subject, *, is_one_of_many: bool = False) -> str | None:
        """Return the path of a member's copy of `subject`, or None if no member has one.

        With `is_one_of_many`, or if one command keeps the copies for a pattern of keyspaces, return the directory
        that contains the copy.
        """
        if place := self._places.get(subject):
            return str(PurePath(place).parent) if is_one_of_many else place
        for (command, pattern), directory in self._collections.items():
            if command == subject.command and subject.keyspace.startswith(pattern[:-1]):
                return directory
        return None


def _pattern_of(keyspace: str, user: str) -> str:
    """Return the pattern under which a single leaf's keyspace is grouped, such as `till/*` for `till/shop17`.

    A name without a slash is returned unchanged, unless it consists of a prefix and the name of the leaf's `user`.
    """
    if "/" in keyspace:
        return f"{keyspace.rpartition('/')[0]}/*"
    prefix = keyspace.removesuffix(user)
    return keyspace if prefix in ("", keyspace) else f"{prefix}*"


def _state_of(leaf: Leaf, bridge: LeafBridge, *, has_member_copy: bool) -> str | None:
    """Return why a leaf's copy is not known to be up to date, or None if it is.

    A database often has no checksum to compare. It is then up to date if it has nothing to send or to receive, a
    member keeps it too, and neither end reports a problem.
    """
    if not leaf["connected"]:
        return "away"
    if bridge["state"] != "idle":
        return bridge["state"]
    if bridge["equal"] is not None:
        return None if bridge["equal"] else "differs"
    is_database = bridge["command"] != COMMANDS["files"]
    is_settled = has_member_copy and leaf["current"] and not leaf["site_problems"]
    return None if is_database and is_settled else "unconfirmed"
