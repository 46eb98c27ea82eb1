"""The rows of `leaf.list`, and their description in words for the command, the metrics and the dashboard."""

from typing import Literal, NotRequired, TypedDict

LEAF_STATES = ("current", "behind", "away")
CLONED = "two machines use this identity"
OVER_SHARE = "over its share of the disk"
AWAY = "away"
BEHIND = "behind"
NEVER_CONNECTED = "no leaf has connected"
PUBLIC_PROBLEMS = (AWAY, BEHIND, NEVER_CONNECTED, CLONED, OVER_SHARE)
"""The problems of a site that any user may see, because their text cannot name a key."""
CALM_MAX_S = 150.0
"""The upper limit on how long a site must be free of problems before it counts as recovered."""
EQUALITY = {True: "equal", False: "differs"}


class LeafBridge(TypedDict):
    """A `files` or `sql` command on a leaf, as the leaf has last described it."""

    command: str
    place: str
    keyspace: str
    state: Literal["idle", "busy", "stuck", "stopped"]
    equal: bool | None
    """Whether the bridge's data equals that of the members' bridges on the keyspace. None if that is unknown."""
    subdirectory: NotRequired[str]
    subtotal: NotRequired[str]
    """The checksum of a copy of a subdirectory. Only `peernode files` on a member can tell if it is right."""


class Leaf(TypedDict):
    """A leaf as the members know it. The leaf reports the fields from `name` on, so they may be old or false."""

    user: str
    id: str
    """The leaf's id. It is empty for a site that should send a database to a member's copy, and has no leaf."""
    member: str
    """The member that the leaf has contacted last."""
    connected: bool
    current: bool
    """Whether the leaf is connected, and has been sent every change to its keys."""
    cloned: bool
    over_share: bool
    """Whether an upload by the leaf's user was deferred today, because a member is low on disk space."""
    last_contact_ms: int | None
    """When the leaf was last heard. For a connected leaf this is a lower bound, as a silent link is closed."""
    last_upload_ms: int | None
    away_ms: int
    site_problems: list[str]
    """Everything that is wrong with the site now, worst first. The texts are untrusted."""
    problem_ms: int
    """For how long the site has been away or has had any problem, or 0 if it is fine."""
    absence_ms: int
    """For how long this member has seen the site away, or 0 if it is not away."""
    other_problem_ms: int
    """Like `problem_ms`, but without the site's absences. It is 0 during one."""
    replaced: bool
    """Whether this is the old identity of a machine that has been replaced. It then has no `site_problems`."""
    name: str
    version: str
    tags: dict[str, str]
    healthy: bool | None
    problems: list[str]
    bridges: list[LeafBridge]
    truncated: bool


class LeafPage(TypedDict):
    """Response to `leaf.list`."""

    items: list[Leaf]
    next: str | None


class MemberProblems(TypedDict):
    """One member's problems, as an item of the response to `members.problems`.

    `site_problems` and the durations have the same meaning as in `Leaf`. Only a member that was stopped has an
    absence. The death of one counts among its other problems.
    """

    name: str
    id: str
    address: str
    last_seen_ms: int | None
    site_problems: list[str]
    problem_ms: int
    absence_ms: int
    other_problem_ms: int


def leaf_state(leaf: Leaf) -> str:
    return "current" if leaf["current"] else "behind" if leaf["connected"] else "away"


def leaf_remarks(leaf: Leaf) -> list[str]:
    """Return the remarks on a leaf: its site's problems, and the states of its `files` and `sql` commands.

    A problem that only repeats the leaf's state is left out. The remarks can quote the leaf, so they are untrusted.
    """
    if leaf["replaced"]:
        return ["replaced"]
    bridges = [
        f"{bridge['command']} {bridge['place']}: "
        f"{bridge['state'] if bridge['equal'] is None else EQUALITY[bridge['equal']]}"
        for bridge in leaf["bridges"]
    ]
    remarks = [
        problem for problem in leaf["site_problems"] if problem not in (leaf_state(leaf), *bridges)
    ] + bridges
    return remarks + ["and more"] * leaf["truncated"]
