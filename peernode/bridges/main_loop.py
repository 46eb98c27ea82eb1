"""Main-loop support for all bridges: retries across daemon restarts, signal handling and status reports.

A report is an ephemeral key in the keyspace `bridges` that exists while its bridge is connected. Any node can
therefore list all running bridges.
"""

import fcntl
import json
import math
import os
import shlex
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple, Protocol, Self

from ..bridge_reports import (
    COMMANDS,
    RECEIVES,
    REPORTS_KEYSPACE,
    SENDS,
    Report,
    decode_replies,
    decode_report,
    unreadable_report_doubt,
)
from ..child_command import TERMINATION_SIGNALS
from ..client import Client, NotAllowed, PeernodeError
from ..limits import BRIDGE_PROBLEM_CHARS_MAX, BRIDGE_PROBLEMS_MAX, BRIDGE_RETRY_S
from ..system import daemon_registry
from ..system.service_manager import Stage, report_stage
from ..text.grants import grant_warning
from ..text.terminal import elide
from ..text.url_passwords import without_passwords
from .cluster_clock import ClusterClock
from .replica_freshness import using_timeout
from .report_pacing import ReportPacer
from .stalls import StallMonitor
from .state_reporter import StateReporter
from .version_store import is_refusal_of_leaf

UNUSED_KEYSPACE_HINT = "pass an unused name to --keyspace; the keyspace is created automatically"
REPORT_INTERVAL_S = 0.25
"""The minimum interval between two status reports."""
REPORT_REFRESH_S = 2.0
"""The interval between heartbeats, and between checks that restore a report lost with its connection."""
LEAF_REFRESH_S = 10.0
"""How often a `files` or `sql` command on a leaf renews its stored status report and its heartbeat.

The interval can be long, because the report is lost only with the connection to the daemon, and the response to
`bridge.state` reveals that.
"""
RESPONSE_TIMEOUT_S = 3.0
"""How long a status command waits for the bridges, and for the voters of each keyspace."""
RETRY_DELAY_S = 0.2
"""The delay before retrying after a transient error."""
RECOVERED_S = 3.0
"""A streak of errors is over once the bridge completes a loop iteration this long after the last error."""
TRANSIENT_CODES = (
    "no_daemon",
    "timeout",
    "unknown_outcome",
    "unavailable",
    "overloaded",
    "storage_full",
    "clock_skew",
)
"""The codes of errors that a bridge retries, because they can clear without any change to the bridge."""


class ErrorStreak(NamedTuple):
    """A series of errors after which the bridge has retried. `text` is the message of the last one."""

    text: str
    first_s: float
    last_s: float


class CopyHost(Protocol):
    """What the local copy of one SQLite file needs from the `sql keep` process that updates it.

    `Bridge` implements this. A process with many copies has a separate implementation for each.
    """

    name: str
    cluster_id: str
    keyspace: str
    clock: ClusterClock
    log: Callable[[str], None]

    @property
    def is_stopped(self) -> bool: ...

    def wait(self, timeout_s: float) -> object:
        """Sleep before another attempt to fetch pages, or raise TransferCancelled."""

    def log_state(self, state: str) -> None: ...


class Bridge:
    """The identity, logging, retries and status reporting of one running `files` or `sql` command (a bridge).

    The bridge synchronizes `location`, a resolved path or a database URL, with `keyspace`. `kind` is "files",
    "keep" or "sync". `path` is the path as the user gave it, before symbolic links were resolved, or None for a
    database server. A bridge that `is_read_only` also runs for a user who may not report: see `may_report`. Any other
    has the `role` "sends", "receives" or "failover". As a context manager, it tells the daemon why it exits.
    """

    def __init__(
        self,
        node: Client,
        kind: str,
        location: str,
        keyspace: str,
        log: Callable[[str], None],
        path: Path | None = None,
        *,
        is_read_only: bool = False,
        role: str = SENDS,
    ) -> None:
        self.node = node
        self.location = location
        self.keyspace = keyspace
        self.log = log
        self.clock = ClusterClock(node)
        self._path = path and path.absolute()
        self._signal: int | None = None
        # Unlocked means "wake up". A signal handler may release a lock, but may not set an Event.
        self._wakeup = threading.Lock()
        self._wakeup.acquire()
        self._state = self._activity = ""
        """`_state` is the state message that was logged last, and `_activity` the latest one that is not an error."""
        self._reported, self._reported_s = b"", -math.inf
        self._kind = kind
        self._pacer, self._stalls = ReportPacer(kind), StallMonitor(kind)
        self.is_report_deferred = False
        self._command = f"{COMMANDS[kind]} {location}"
        self._error_streak: ErrorStreak | None = None
        self._report: dict[str, Any] = {}
        self._warnings: dict[str, str] = {}
        self._heartbeat: tuple[list[str], float] = [], -math.inf
        """The problems in the last heartbeat, and when it was sent."""
        self.is_read_only, self.may_report = is_read_only, True
        self.is_on_leaf, self._connections = False, 0
        self._role = RECEIVES if is_read_only else role
        self._place = location if location.startswith("/") else without_passwords(location)
        names = {"kind": kind, "place": self._place, "keyspace": keyspace, "role": self._role}
        self.state = StateReporter(node, {name: shortened(text) for name, text in names.items()}, self.wake)
        identity = None
        while identity is None:
            with self.tolerating():
                identity = self._introduce()
        self.name, self.cluster_id = identity
        self.id = _short_hash(self.cluster_id, self.name, keyspace, location)
        self._key = f"{kind}/{self.name}/{self.id}"
        for signum in TERMINATION_SIGNALS:
            if signal.getsignal(signum) is not signal.SIG_IGN:
                signal.signal(signum, self._stop)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if not self.may_report:
            return
        if error is not None:
            why = exit_reason(error)
        else:
            why = f"it got {signal.Signals(self._signal).name}" if self._signal else "its command has ended"
        is_retired = error is None and (self._role != SENDS or self.state.is_drained)
        self.state.send_exit(why, is_orderly=error is None, is_retired=is_retired)

    def _introduce(self) -> tuple[str, str]:
        """Send the first heartbeat. Return the node's name, and the id of its cluster if the user may read it."""
        try:
            self._send_heartbeat([])
        except NotAllowed:
            if not self.is_read_only:
                raise
            self.may_report = False
        try:
            status = self.node.status()
            identity = status["name"], status["cluster_id"]
            self.is_on_leaf = "leaf" in status
        except NotAllowed:
            if not self.is_read_only:
                raise
            identity = own_name(self.node), ""
        if not self.may_report:
            self.log(
                "`files status` and `health` will not show this directory, because the user lacks the grant "
                f"`write --keyspace {REPORTS_KEYSPACE}`"
            )
        return identity

    @property
    def is_stopped(self) -> bool:
        return self._signal is not None

    @property
    def exit_code(self) -> int:
        return 130 if self._signal == signal.SIGINT else 0

    def wake(self) -> None:
        """Interrupt the current or next call to `wait`. Safe to call from other threads."""
        with suppress(RuntimeError):  # a wakeup is already pending
            self._wakeup.release()

    def wait(self, timeout_s: float) -> bool:
        """Sleep until `wake` is called or `timeout_s` has elapsed. Return whether it was called."""
        return self._wakeup.acquire(timeout=max(0.0, timeout_s))

    def log_state(self, state: str) -> None:
        """Log the command's state and show it in its systemd unit's status, unless it repeats the previous one.

        While errors keep occurring, the state from before them is not shown again. It reappears once they have ended.
        """
        if state != self._activity or self._error_streak is None:
            self._activity = state
            self._show_state(state, Stage.RUNNING)

    def _show_state(self, state: str, stage: Stage) -> None:
        """Log the command's state, and show it in its systemd unit's status, unless it repeats the previous one."""
        if state != self._state:
            self._state = state
            self.log(state)
            report_stage(stage, state.removeprefix(f"{stage}: "))

    def warn(self, topic: str, problem: str) -> None:
        """Log `problem` once and include it in status reports. An empty `problem` clears its `topic`."""
        if problem and problem != self._warnings.get(topic):
            self.log(problem)
        self._warnings[topic] = problem

    @contextmanager
    def tolerating(self, *transient_errors: type[Exception]) -> Iterator[None]:
        """Suppress a transient error in the block, log it, and sleep briefly so that the caller can retry.

        This covers temporary cluster errors and the exception types in `transient_errors`.
        """
        try:
            yield
        except PeernodeError as error:
            if not (error.retryable or error.code in TRANSIENT_CODES) or "witness" in error.details:
                raise
            # Until the daemon answers, it is not known whether the bridge will be refused.
            is_undecided = error.code in TRANSIENT_CODES and not self.state.has_started
            self._back_off(error.message, Stage.WAITING if is_undecided else Stage.RUNNING)
            if error.code == "no_daemon":  # resolved by the time a daemon could report it
                self._error_streak = None
                # The restarted daemon needs a new report.
                self._heartbeat = ([], -math.inf)
                self._reported_s = -math.inf
        except transient_errors as error:
            self._back_off(str(error).strip().partition("\n")[0] or type(error).__name__)

    def _back_off(self, error: str, stage: Stage = Stage.RUNNING) -> None:
        self._show_state(f"waiting: {error}", stage)
        now_s = time.monotonic()
        self._error_streak = ErrorStreak(
            error, self._error_streak.first_s if self._error_streak else now_s, now_s
        )
        if self._retry_problem():
            with suppress(PeernodeError):  # the daemon may be the cause
                self.publish()
        time.sleep(RETRY_DELAY_S)

    def _retry_problem(self) -> list[str]:
        streak = self._error_streak
        if streak is None or streak.last_s - streak.first_s < BRIDGE_RETRY_S:
            return []
        return [
            f"replication has been retrying for more than {BRIDGE_RETRY_S:g} s: {streak.text}; "
            "it continues when you have removed the cause"
        ]

    @property
    def _refresh_s(self) -> float:
        return LEAF_REFRESH_S if self.is_on_leaf else REPORT_REFRESH_S

    def _send_heartbeat(self, problems: list[str]) -> None:
        """Tell the daemon that this bridge is running, and which problems `health` should show for it."""
        self.state.send()
        if self._connections != self.state.connections:
            self._connections = self.state.connections
            self._heartbeat, self._reported_s = ([], -math.inf), -math.inf
        sent, sent_s = self._heartbeat
        if problems == sent and time.monotonic() < sent_s + self._refresh_s:
            return
        self.node.call("bridge.heartbeat", name=shortened(self._command), pid=os.getpid(), problems=problems)
        self._heartbeat = problems, time.monotonic()

    def has_keyspace(self, policy: str, *, is_partial: bool = False) -> bool:
        """Return whether this command's keyspace has been created.

        Raises PeernodeError if the keyspace is sharded, or is in use with a policy other than `policy`. A leaf needs
        a grant on all of it, except for `sql sync` and for a command that `is_partial`.
        """
        if self.node.keyspace(self.keyspace).get("placement"):
            text = (
                f"the keyspace {self.keyspace!r} is sharded, but this command needs all keys on every member"
            )
            raise invalid_error(text, UNUSED_KEYSPACE_HINT)
        has_keys = next(self.node.scan(keyspace=self.keyspace, page=1), None) is not None
        # Read second: another bridge may create and fill the keyspace in between.
        definition = self.node.keyspace(self.keyspace)
        if (has_keys or definition["defined"]) and definition["policy"] != policy:
            text = (
                f"the keyspace {self.keyspace!r} has the policy {definition['policy']}, "
                f"but this command requires {policy}"
            )
            raise invalid_error(text, UNUSED_KEYSPACE_HINT)
        if self.is_on_leaf and definition["defined"] and self._kind != "sync" and not is_partial:
            # This call fails without a grant on the whole keyspace.
            self.node.call("blob.check", keyspace=self.keyspace)
        return definition["defined"]

    def creation_command(self, policy: str) -> str:
        """Return the command that creates the bridge's keyspace. It must be run on a member, not on a leaf."""
        return f"peernode keyspace create {shlex.quote(self.keyspace)} --policy {policy}"

    def ensure_keyspace(self, policy: str) -> None:
        """Create the bridge's keyspace unless it exists. Raises PeernodeError, as `has_keyspace` does."""
        try:
            if not self.has_keyspace(policy):
                self.node.create_keyspace(self.keyspace, policy)
        except PeernodeError as error:
            if not is_refusal_of_leaf(error):
                raise
            name, user = shlex.quote(self.keyspace), error.details["leaf_of"]
            raise NotAllowed(
                f"this node is a leaf, and may not create or write all of the keyspace {self.keyspace!r}",
                hint="check --keyspace; to receive shared data, pass --receive-only, and --subdirectory NAME for "
                f"this site's part. For a new keyspace, run on a member: {self.creation_command(policy)} && "
                f"peernode user grant {user} write --keyspace {name}  {grant_warning('write')}"
                if not self._is_partly_granted()
                else "other sites may share it; pass --receive-only, with --subdirectory NAME if only a prefix is "
                "granted, or use another --keyspace",
            ) from None

    def _is_partly_granted(self) -> bool:
        """Return whether this leaf holds the keyspace with less than the right to write all of it."""
        grants, scope = self.node.status()["leaf"]["grants"], f" --keyspace {shlex.quote(self.keyspace)} "
        return any(scope in f"{grant} " for grant in grants) and f"write{scope.rstrip()}" not in grants

    def claim_default_keyspace(self, *resources: str) -> None:
        """Reserve `resources`, such as tables, of the default keyspace for this directory or database.

        Raises PeernodeError if another location on this node has reserved one of them, because the data of the two
        would be mixed on all machines. A reservation whose path no longer exists is taken over, on the assumption
        that the path was moved.
        """
        directory = daemon_registry.home() / ".bridges"
        links = {
            directory / _short_hash(self.cluster_id, self.name, self.keyspace, resource.lower()): resource
            for resource in resources
        }
        for link, resource in links.items():
            other = os.readlink(link) if os.path.islink(link) else self.location  # noqa: PTH114, PTH115
            if other != self.location and (link.exists() or not other.startswith("/")):
                hint = (
                    "pass --keyspace NAME to keep the two separate, "
                    f"or --keyspace {self.keyspace} to synchronize them with each other"
                )
                raise invalid_error(f"{resource} is already synchronized with {other} on this node", hint)
        with suppress(OSError):  # skip this safeguard if the user has no home directory
            daemon_registry.make_directories(directory)
            for link in links:
                link.unlink(missing_ok=True)
                link.symlink_to(self.location)

    def report(self, fields: Callable[[], dict[str, Any]]) -> None:
        """Publish `fields()` as this bridge's status report. Rate-limited, so call it in every iteration.

        The optional field `problems` lists messages that state what is stuck, why, and the remedy. `peernode
        health` shows them.
        """
        self.is_report_deferred = time.monotonic() < self._reported_s + REPORT_INTERVAL_S
        if self.is_report_deferred:
            return
        if not self.state.has_started:
            report_stage(Stage.RUNNING, self._state)
        if self._error_streak is not None and time.monotonic() > self._error_streak.last_s + RECOVERED_S:
            self._error_streak = None
        self.warn("link", self.link_problem())
        self._report = {"node": self.name, "place": self._place, "keyspace": self.keyspace, **fields()}
        self.warn("stall", self._stalls.problem(self._report, time.monotonic(), is_on_leaf=self.is_on_leaf))
        self.state.has_started = True
        self.publish()

    def link_problem(self) -> str:
        """Return a warning if a symbolic link in the user's path no longer leads to `location`, or else ""."""
        if self._path is None or (target := os.path.realpath(self._path)) == self.location:
            return ""
        return (
            f"{self._path} now points to {target}, but this command still replicates {self.location}; "
            "restore the link, or restart the command with --keyspace to replicate the new target"
        )

    def publish(self) -> None:
        """Send the heartbeat and store the last report, if they have changed or are due again."""
        if not self.may_report:
            return
        messages = (*self._retry_problem(), *self._warnings.values(), *self._report.get("problems", ()))
        problems = [shortened(message) for message in messages if message][:BRIDGE_PROBLEMS_MAX]
        self._send_heartbeat(problems)
        value = json.dumps({**self._report, "problems": problems}).encode()
        if not self._report:
            return
        report, now_s = json.loads(value), time.monotonic()
        is_due = self._pacer.is_due(report, now_s)
        if value == self._reported and now_s < self._reported_s + self._refresh_s:
            return
        self._reported_s = now_s
        stored = None if is_due else self.node.get(self._key, keyspace=REPORTS_KEYSPACE)
        if stored is None or stored.value != self._reported:
            self.node.call(
                "kv.put", key=self._key, value=value, keyspace=REPORTS_KEYSPACE, **{"while": "connection"}
            )
            self._reported = value
            self._pacer.note_stored(report, now_s)
        self.is_report_deferred = value != self._reported

    def _stop(self, signum: int, _: object) -> None:
        self._signal = signum
        self.wake()


def read_reports(node: Client, kind: str) -> list[Report]:
    """Return the status reports of all running bridges of one kind, sorted by keyspace and node."""
    return survey_reports(node, kind)[0]


def survey_reports(node: Client, kind: str) -> tuple[list[Report], list[str]]:
    """Return what `read_reports` does, and a sentence for each report that cannot be read."""
    reports, doubts = [], []
    for item in node.scan(f"{kind}/", keyspace=REPORTS_KEYSPACE):
        if report := decode_report(item.key, item.value):
            reports.append(report)
        elif doubt := unreadable_report_doubt(item.key):
            doubts.append(doubt)
    reports.sort(key=lambda report: (report["keyspace"], report["node"], report["place"]))
    return reports, doubts[:BRIDGE_PROBLEMS_MAX]


def request_reports(node: Client, kind: str, topic: str, data: bytes = b"") -> list[Report]:
    """Ask the bridges on a topic for their current state, and return the replies that arrive in time.

    All replies are awaited, and not a number of them, because other programs may reply too.
    """
    try:
        with using_timeout(node, min(node.timeout_s, RESPONSE_TIMEOUT_S)):
            return decode_replies(kind, ((reply.origin, reply.data) for reply in node.request(topic, data)))
    except PeernodeError as error:
        if error.code not in ("timeout", "not_found"):
            raise
        return []


@contextmanager
def exclusive_lock(lock: Path, location: str) -> Iterator[None]:
    """Hold the lock file that ensures that only one bridge replicates `location`.

    Raises PeernodeError if another process holds it. Forked children do not inherit the lock; see fcntl(2).
    """
    with lock.open("a") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError, PermissionError:
            raise already_replicating_error(location) from None
        yield


def exit_reason(error: BaseException) -> str:
    text = error.message if isinstance(error, PeernodeError) else f"{type(error).__name__}: {error}"
    return shortened(without_passwords(text))


def already_replicating_error(location: str) -> PeernodeError:
    return invalid_error(
        f"another peernode process is already replicating {location}", "stop that process first"
    )


def own_name(node: Client) -> str:
    """Return the name of the daemon's member. Every user may read it."""
    return node.members()[0]["name"]


def shortened(text: str) -> str:
    """Return the text as valid Unicode of a length that the daemon accepts from a bridge."""
    return elide(text, BRIDGE_PROBLEM_CHARS_MAX)


def _short_hash(*names: str) -> str:
    return blake2b(ascii(names).encode(), digest_size=8).hexdigest()


def invalid_error(text: str, hint: str) -> PeernodeError:
    return PeernodeError(text, code="invalid", hint=hint)
