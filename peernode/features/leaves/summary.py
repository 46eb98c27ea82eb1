"""A leaf's status report (*summary*): its version, tags, problems, and its `files` and `sql` commands.

Each summary costs the leaf traffic, and the members a replicated write. It therefore has no counts or times, and is
sent only when it has changed. A member treats it as untrusted text, of which it stores a bounded amount.
"""

import re
from collections import deque
from collections.abc import Iterator
from typing import Any, Literal

import msgspec

from peernode.protocol.errors import try_decode
from peernode.protocol.features.leaves.link import SUMMARY_BYTES_MAX
from peernode.protocol.membership.table import MemberState

from ...api.api import Api
from ...bridge_reports import COMMANDS, OUT_OF_SYNC_FIELDS, REPORTS_KEYSPACE, SENDS, Report, decode_report
from ...responses import NodeFinding
from ...text.terminal import elide
from ..expected_bridges import EXPECTED_BRIDGES, BridgeIdentity
from .token_bucket import TokenBucket

TEXT_CHARS_MAX = 200
"""The most characters of each name or path in a leaf's status report."""
PROBLEM_CHARS_MAX = 400
"""The most characters of each problem in a leaf's status report. The leaf's own `health` has the whole text."""
ITEMS_MAX = 32
"""The length to which a list in a leaf's status report is first truncated if the report is too large."""
LOCAL_TOPICS = "local/"
"""The prefix of topics whose responders serve only their own site, and so need no grant."""
TRANSFERRING = "transferring"
"""The `total` of a busy bridge that is moving a large file. If that stalls, the bridge itself reports a problem."""
SUMMARY_BURST = 5
"""How many status reports a leaf may send without a pause, as when it starts with its sync processes."""
SUMMARY_INTERVAL_S, METERED_SUMMARY_INTERVAL_S = 60.0, 600.0
"""The minimum average interval between a leaf's status reports, on an ordinary link and on a metered one.

A metered leaf also uses the shorter interval for changes that an operator waits for: a new checksum, tag or problem.
"""


class BridgeSummary(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The state of one sync process (bridge) of a leaf, such as `peernode files`, in the leaf's status report.

    `total` is the checksum of the file versions in a directory, or of a copy of a database. A bridge that syncs only
    a `subdirectory` has its checksum in `subtotal` instead, because members compare `total`
    with the checksum of the whole directory.

    `role` is set only for a bridge that has stopped, keeps failing, or has not yet reported its state, and for a
    sender whose `total` is `TRANSFERRING`. The reason for an exit is not stored here but in `Summary.problems`,
    because that text may name a key.
    """

    command: str
    place: str
    keyspace: str
    state: Literal["idle", "busy", "stuck", "stopped"]
    total: str = ""
    role: str = ""
    subdirectory: str = ""
    subtotal: str = ""


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """A leaf's status report, which members do not verify. `is_cut` means that a list in it was truncated.

    `topics` are the topics of the leaf's running `reply` commands that are meant for the members' requests.
    `directories` are the keyspaces for which the leaf has ever run `files`.
    """

    name: str
    version: str
    is_healthy: bool
    tags: dict[str, str]
    problems: list[str]
    bridges: list[BridgeSummary]
    is_cut: bool = False
    topics: list[str] = []
    directories: list[str] = []

    @property
    def selection(self) -> object:
        """The parts of a leaf's status report that decide which requests reach the leaf."""
        return self.tags, self.topics


class SummarySchedule:
    """Limits the rate at which a leaf sends its status report (`Summary`) on one link."""

    def __init__(self, *, is_metered: bool) -> None:
        self._rate = TokenBucket(SUMMARY_INTERVAL_S, SUMMARY_BURST)
        self._metered_rate = TokenBucket(METERED_SUMMARY_INTERVAL_S, SUMMARY_BURST) if is_metered else None
        self._problem_rate = TokenBucket(METERED_SUMMARY_INTERVAL_S, SUMMARY_BURST)
        """The rate limit for reporting at once that a problem has ended or returned, on a metered link."""
        self._sent = b""
        self._sent_checksums: set[tuple[str, str]] = set()
        self._was_busy = False
        self._sent_selection: object = None
        self._sent_problems: list[str] = []
        self._known_problems = deque[str](maxlen=2 * ITEMS_MAX)

    def take(self, summary: Summary, now_s: float) -> bytes | None:
        """Return the encoded status report if it has changed and the rate limit allows it, and count it as sent."""
        if (encoded := encode_summary(summary)) == self._sent or not self._rate.allows(now_s):
            return None
        totals = (
            (bridge.place, bridge.total or bridge.subtotal)
            for bridge in summary.bridges
            if bridge.state == "idle"
        )
        checksums = {(place, total) for place, total in totals if total}
        problems = summary.problems[:ITEMS_MAX]
        new_problems = [problem for problem in problems if problem not in self._known_problems]
        is_busy = any(bridge.state == "busy" for bridge in summary.bridges)
        # The start of a busy state pays for its end too, because a stale `busy` would raise an alert.
        tokens = 1 + is_busy - self._was_busy
        if self._metered_rate and not (
            not checksums <= self._sent_checksums
            or summary.selection != self._sent_selection
            or new_problems
            or (problems and not self._sent_problems)
            or (problems != self._sent_problems and self._problem_rate.take(now_s))
            or (problems == self._sent_problems and self._metered_rate.take(now_s, tokens))
        ):
            return None
        self._rate.take(now_s)
        self._was_busy = is_busy and problems == self._sent_problems
        self._sent, self._sent_checksums = encoded, checksums
        self._sent_selection, self._sent_problems = summary.selection, problems
        self._known_problems += new_problems
        return encoded


def summarize(api: Api, findings: list[NodeFinding]) -> Summary:
    """Build this leaf's status report.

    Numbers in the texts of problems are replaced with `#`. Most of them change all the time, and each change would
    cause another report to be sent.
    """
    findings = [finding for finding in findings if not finding.get("is_awaited")]
    troubled = {finding["bridge"] for finding in findings if "bridge" in finding}
    texts = (re.sub(r"(?<![\w./-])\d[\d.]*(?![\w/-])", "#", finding["text"]) for finding in findings)
    problems = [elide(text, PROBLEM_CHARS_MAX) for text in texts]
    bridges = list(_bridge_summaries(api, troubled))
    bridges.sort(
        key=lambda summary: (summary.state not in ("stuck", "stopped"), summary.command, summary.place)
    )
    running = (connection.identity for connection in EXPECTED_BRIDGES.get(api).running.values())
    topics = sorted(
        {
            identity.place
            for identity in running
            if identity.kind == "reply" and not identity.place.startswith(LOCAL_TOPICS)
        }
    )
    config, tags = api.node.config, dict(api.node.record.tags)
    names = EXPECTED_BRIDGES.get(api).directories[:ITEMS_MAX]
    return Summary(config.name, config.software, not findings, tags, problems, bridges, False, topics, names)


def _bridge_summaries(api: Api, troubled: set[str]) -> Iterator[BridgeSummary]:
    """Yield the state of this leaf's sync processes (bridges), and of its `reply` commands that do not work.

    `troubled` names the commands for which `health` reports a problem. A running bridge is listed even if it has not
    stored a report of its own, as happens while it is starting or if the disk is full.
    """
    expected = EXPECTED_BRIDGES.get(api)
    failing = expected.failing(counts_loops=True)
    yield from (_expected_summary(identity, "stopped") for identity in failing)
    listed: set[tuple[str, str, str]] = {
        (identity.kind, identity.place, identity.keyspace) for identity in failing
    }
    reports = list(bridge_reports(api))
    yield from (_bridge_summary(*report, troubled) for report in reports if _name_of(*report) not in listed)
    reported = {_name_of(*report) for report in reports}
    for bridge in dict.fromkeys(connection.identity for connection in expected.running.values()):
        if bridge in failing or (bridge.kind, bridge.place, bridge.keyspace) in reported:
            continue
        if bridge.command in troubled:
            yield _expected_summary(bridge, "stuck")
        elif bridge.kind != "reply":
            yield _expected_summary(bridge, "busy")


def _name_of(kind: str, report: Report) -> tuple[str, str, str]:
    return kind, report["place"].encode(errors="backslashreplace").decode(), report["keyspace"]


def _expected_summary(bridge: BridgeIdentity, state: Literal["busy", "stuck", "stopped"]) -> BridgeSummary:
    return BridgeSummary(
        bridge.program, _short(bridge.place), _short(bridge.keyspace), state, role=_short(bridge.role)
    )


def encode_summary(summary: Summary) -> bytes:
    """Encode a leaf's status report, shortening its longest list until it fits into `SUMMARY_BYTES_MAX`."""
    tags = sorted(summary.tags.items())
    problems = [*summary.problems]
    bridges = [*summary.bridges]
    topics = [*summary.topics]
    header, directories = (summary.name, summary.version, summary.is_healthy), [*summary.directories]
    lists: tuple[list[Any], ...] = tags, problems, bridges, topics, directories
    while True:
        encoded = msgspec.msgpack.encode(summary)
        if len(encoded) <= SUMMARY_BYTES_MAX:
            return encoded
        longest = max(lists, key=lambda items: len(msgspec.msgpack.encode(items)))
        del longest[min(len(longest) - 1, ITEMS_MAX) :]
        summary = Summary(*header, dict(tags), problems, bridges, True, topics, directories)


def decode_summary(encoded: bytes) -> Summary | None:
    """Decode a leaf's status report, or return None if it is malformed."""
    return try_decode(encoded, Summary)


def bridge_reports(api: Api) -> Iterator[tuple[str, Report]]:
    """Yield the kind and the status report of each sync process (bridge) that runs in this node's cluster."""
    for keyspace, entry in api.store.queries.ephemeral_entries():
        if keyspace == REPORTS_KEYSPACE and (report := decode_report(entry.key, entry.value)):
            yield entry.key.partition(b"/")[0].decode(), report


def reachable_reports(api: Api) -> list[tuple[str, Report]]:
    """Return the `bridge_reports` of the members that are alive. An absent member's report may be outdated."""
    members = api.node.members.values()
    alive = {
        api.node.config.name,
        *(member.record.name for member in members if member.state is MemberState.ALIVE),
    }
    return [(kind, report) for kind, report in bridge_reports(api) if report["node"] in alive]


def total_of(report: Report) -> str:
    """Return the checksum in the status report of a `files` or `sql` command, or "" if it has none.

    Equal copies have equal checksums. The result for `sql keep --send-only` is "" too, because its checksum changes
    with each commit.
    """
    return "" if report.get("total") is None or report.get("role") == SENDS else _short(str(report["total"]))


def is_transferring(report: Report) -> bool:
    """Return whether a `files` or `sql` command is moving a large file or a database."""
    return bool(report.get("transfer") or report.get("bytes_remaining"))


def _bridge_summary(kind: str, report: Report, troubled: set[str]) -> BridgeSummary:
    is_stuck = (
        any(report.get(field) for field in ("problems", "paused", "held"))
        or f"{COMMANDS[kind]} {report['place']}" in troubled
    )
    is_busy = any(report.get(field) for field in (*OUT_OF_SYNC_FIELDS, "transfer"))
    state: Literal["idle", "busy", "stuck"] = "stuck" if is_stuck else "busy" if is_busy else "idle"
    names = COMMANDS[kind], _short(report["place"]), _short(report["keyspace"])
    transfer = TRANSFERRING if state == "busy" and is_transferring(report) else ""
    if kind == "files" and (subdirectory := report.get("subdirectory")):
        name = _short(subdirectory)  # if that alters it, the checksum must not be compared
        return BridgeSummary(
            *names, state, transfer, subdirectory=name, subtotal=total_of(report) * (name == subdirectory)
        )
    role = SENDS if transfer and report.get("role") == SENDS else ""
    return BridgeSummary(*names, state, transfer or total_of(report), role)


def _short(text: str) -> str:
    """Escape the bytes of a path that are not UTF-8, and cut a long text, after a word if possible."""
    text = text.encode(errors="backslashreplace").decode()
    if len(text) <= TEXT_CHARS_MAX:
        return text
    return re.sub(r"(\s\S{0,40}|.)\Z", "…", text[:TEXT_CHARS_MAX], count=1)
