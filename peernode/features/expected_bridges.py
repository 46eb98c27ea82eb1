"""The `files`, `sql` and `reply` commands (bridges) that a node expects to be running, also across restarts.

A bridge is expected from its first call of `bridge.state`, so one that fails at its start is known too. It is
forgotten when an operator dismisses it, or when a new bridge has started on its directory or database. Bridges
that have run there side by side do not replace each other.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from typing import Annotated, Literal

import msgspec

from ..api.api import FeatureState
from ..api.subscriptions import NotificationSink
from ..bridge_reports import COMMANDS, SENDS
from ..limits import BRIDGE_PROBLEM_CHARS_MAX
from ..runtime.data_dir import DataDir

EXPECTED_BRIDGES_MAX = 2048
"""The most `files`, `sql` and `reply` commands that a node remembers across restarts.

Beyond this number, the node forgets the oldest command that sends no data, or the oldest of all if each one does.
"""

# The thresholds for detecting that a `files`, `sql` or `reply` command is in a crash loop. A loop is
# `CRASH_LOOP_FAILURES` failures, each at most `CRASH_LOOP_APART_S` after the previous one. It ends when the command
# has not failed for twice the longest of those intervals, and for at least `CRASH_LOOP_QUIET_S`.
CRASH_LOOP_FAILURES = 3
CRASH_LOOP_APART_S = 300.0
CRASH_LOOP_QUIET_S = 10.0

KILLED, NOT_BACK = "it was killed, or has crashed", "it has not started since the node did"
BoundedText = Annotated[str, msgspec.Meta(max_length=BRIDGE_PROBLEM_CHARS_MAX)]


class BridgeIdentity(msgspec.Struct, frozen=True):
    """Identifies a `files`, `sql` or `reply` command on one node.

    `role` is "sends", "receives", "failover" or "replies".
    """

    kind: Literal["files", "keep", "sync", "reply"]
    place: BoundedText
    keyspace: BoundedText
    role: BoundedText

    @property
    def program(self) -> str:
        return COMMANDS.get(self.kind, self.kind)

    @property
    def command(self) -> str:
        return f"{self.program} {self.place}"

    @property
    def sends(self) -> bool:
        """Whether an application can make changes that exist only in this command's directory or database."""
        return self.role == SENDS


class BridgeConnection(msgspec.Struct):
    """A running `files`, `sql` or `reply` command, as it has last described itself to the daemon.

    `unsent` is what it had not sent when it answered the daemon's request number `answered`.
    """

    identity: BridgeIdentity
    has_started: bool
    answered: int
    unsent: str


class Expectation(msgspec.Struct, frozen=True, array_like=True):
    """What a node remembers about a `files`, `sql` or `reply` command that it expects to be running.

    `why` is the reason for its last exit, or "" if it has given none.
    """

    why: str = ""
    has_ever_started: bool = False
    is_excused: bool = False
    """Whether `health` accepts that the command is not running, because a person has ended it."""


class ExpectedBridges:
    """Tracks the `files`, `sql` and `reply` commands that should be running on this node, and those that are."""

    def __init__(self, data_dir: DataDir, now_s: Callable[[], float]) -> None:
        self._data_dir, self._now_s = data_dir, now_s
        self.running: dict[NotificationSink, BridgeConnection] = {}
        self._expected: dict[BridgeIdentity, Expectation] = {}
        """What is remembered about each command, the oldest first."""
        self._failures: dict[BridgeIdentity, deque[tuple[float, str]]] = {}
        """The times and reasons of each command's latest failures since the daemon started.

        The reason is "" if the command's connection was lost.
        """
        self._is_saved = True
        self.directories: list[str] = []
        """The last keyspaces for which `files` has started here. Dismissing a command does not remove one."""
        with suppress(OSError, msgspec.DecodeError):
            saved = data_dir.expected_bridges()
            self._expected = dict(msgspec.json.decode(saved, type=list[tuple[BridgeIdentity, Expectation]]))
            self.directories = msgspec.json.decode(data_dir.directories(), type=list[str])
        self._not_back = set(self._expected)

    def why_stopped(self, bridge: BridgeIdentity) -> str:
        why = self._expected[bridge].why
        if bridge in self._not_back:
            return NOT_BACK + f"; before that, {why}" * bool(why)
        return why or KILLED

    def stopped(self) -> dict[BridgeIdentity, str]:
        """Return the expected `files`, `sql` and `reply` commands that are not connected, with why each has exited.

        The reason is "" if it is unknown.
        """
        running = {connection.identity for connection in self.running.values()}
        return {
            bridge: expectation.why for bridge, expectation in self._expected.items() if bridge not in running
        }

    def failing(self, *, counts_loops: bool) -> dict[BridgeIdentity, str]:
        """Return the `files`, `sql` and `reply` commands that have stopped or keep failing, with why each has exited.

        A command that is restarted after a failure stays in the result until it has finished starting, and with
        `counts_loops` for as long as it is in a crash loop. It is thus reported as one lasting problem.
        """
        started = {connection.identity for connection in self.running.values() if connection.has_started}
        stopped, failing = self.stopped(), {}
        for bridge, expectation in self._expected.items():
            failures = self._failures.get(bridge)
            if bridge in stopped and not expectation.is_excused:
                failing[bridge] = self.why_stopped(bridge)
            elif (
                failures
                and bridge not in stopped
                and (bridge not in started or (counts_loops and self._is_looping(failures)))
            ):
                failing[bridge] = failures[-1][1] or KILLED
        return failing

    def has_failed(self, bridge: BridgeIdentity) -> bool:
        """Return whether a command's last exit since the daemon started was an error or a crash."""
        return bridge in self._failures

    def has_ever_started(self, bridge: BridgeIdentity) -> bool:
        return self._expected.get(bridge, Expectation()).has_ever_started

    def note_running(self, sink: NotificationSink, connection: BridgeConnection) -> None:
        """Record that a `files`, `sql` or `reply` command is connected, and expect it to be running from now on.

        Once the command has finished starting, the stopped commands on the same directory or database are no longer
        expected. If the command has also run before, that applies only to those that have never finished starting.
        """
        bridge = connection.identity
        has_started = connection.has_started
        before = self.running.get(sink)
        self.running[sink] = connection
        self._not_back.discard(bridge)
        if before is None and has_started and bridge.kind != "reply":  # `reply` has no phase of starting
            self._note_reconnection(bridge)
        if has_started and bridge.kind == "files" and bridge.keyspace not in self.directories:
            self.directories = [bridge.keyspace, *self.directories][:EXPECTED_BRIDGES_MAX]
            self._is_saved = False
        is_known = self.has_ever_started(bridge)
        # Keeping the reason until the bridge works saves a crash loop two writes to the disk in each round.
        why = (
            (self._failures[bridge][-1][1] or KILLED) if bridge in self._failures and not has_started else ""
        )
        self._remember(bridge, Expectation(why, is_known or has_started))
        sink.call_on_close(BridgeConnection, lambda: self._note_close(sink))
        if has_started and not (before and before.has_started):
            self.dismiss(
                lambda identity: (
                    identity.place == bridge.place and not (is_known and self.has_ever_started(identity))
                )
            )
        self._save()

    def note_exit(
        self,
        sink: NotificationSink,
        bridge: BridgeIdentity,
        why: str | None,
        *,
        is_failure: bool = True,
        is_excused: bool = False,
    ) -> None:
        """Record why a `files`, `sql` or `reply` command exits, or stop expecting it if `why` is None.

        The exit is not recorded if another instance of the same command is still connected.
        """
        self.running.pop(sink, None)
        if why is None or self._is_second_sender(bridge):
            self.dismiss(lambda identity: identity == bridge)
        elif all(connection.identity != bridge for connection in self.running.values()):
            self._remember(bridge, Expectation(why, self.has_ever_started(bridge), is_excused))
            if is_failure:
                self._note_failure(bridge, why)
            else:
                self._failures.pop(bridge, None)
            self._save()

    def dismiss(self, is_chosen: Callable[[BridgeIdentity], bool]) -> list[BridgeIdentity]:
        """Stop expecting the stopped `files`, `sql` and `reply` commands that match `is_chosen`, and return them."""
        chosen = list(filter(is_chosen, self.stopped()))
        for bridge in chosen:
            self._forget(bridge)
        self._save()
        return chosen

    def _note_close(self, sink: NotificationSink) -> None:
        if (connection := self.running.pop(sink, None)) is not None:
            self._note_failure(connection.identity, "")

    def _note_reconnection(self, bridge: BridgeIdentity) -> None:
        """Stop counting a command's last lost connection as a crash, because the same process has returned."""
        if (failures := self._failures.get(bridge)) and not failures[-1][1]:
            failures.pop()
            if not failures:
                del self._failures[bridge]

    def _note_failure(self, bridge: BridgeIdentity, why: str) -> None:
        if bridge in self._expected:
            self._failures.setdefault(bridge, deque(maxlen=CRASH_LOOP_FAILURES)).append((self._now_s(), why))

    def _is_looping(self, failures: deque[tuple[float, str]]) -> bool:
        if len(failures) < CRASH_LOOP_FAILURES:
            return False
        apart_s = max(later[0] - earlier[0] for earlier, later in pairwise(failures))
        quiet_s = self._now_s() - failures[-1][0]
        return apart_s <= CRASH_LOOP_APART_S and quiet_s < max(2 * apart_s, CRASH_LOOP_QUIET_S)

    def _is_second_sender(self, bridge: BridgeIdentity) -> bool:
        """Return whether a `sql keep` has never started, and another one is already sending the same file."""
        return (
            bridge.kind == "keep"
            and not self.has_ever_started(bridge)
            and any(
                connection.has_started
                and connection.identity.sends
                and (connection.identity.kind, connection.identity.place) == ("keep", bridge.place)
                for connection in self.running.values()
            )
        )

    def _forget(self, bridge: BridgeIdentity) -> None:
        del self._expected[bridge]
        self._failures.pop(bridge, None)
        self._is_saved = False

    def _remember(self, bridge: BridgeIdentity, expectation: Expectation) -> None:
        if self._expected.get(bridge) != expectation:
            self._expected[bridge], self._is_saved = expectation, False
        if len(self._expected) > EXPECTED_BRIDGES_MAX:
            self._forget(min(self._expected, key=lambda identity: identity.sends))

    def _save(self) -> None:
        if not self._is_saved:
            with suppress(OSError):  # on a full disk, the next call of any bridge tries again
                self._data_dir.save_expected_bridges(msgspec.json.encode([*self._expected.items()]))
                self._data_dir.save_directories(msgspec.json.encode(self.directories))
                self._is_saved = True


EXPECTED_BRIDGES = FeatureState(lambda api: ExpectedBridges(api.runtime.data_dir, lambda: api.now().mono_s))
