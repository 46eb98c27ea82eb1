"""Tracks the position of each kind of subscription, so that it can resume after a daemon restart.

On resubscribing, the daemon sends the missed notifications: events that other members still buffer, and key or
membership changes. Events that no member has are reported as lost. A cache subscription is notified that every key
may be stale.
"""

from collections.abc import Iterable
from math import inf
from typing import Any, Protocol

from ..answers import Change, Event, Notice, Place
from ..calls import requests
from ..calls.requests import Bytes, RpcRequest
from ..permits import ResponderState

RUNS_MAX = 40
"""For how many runs (starts) of each publishing node a subscription remembers its position.

It exceeds the number that a daemon tracks, so no further events can arrive from a run that is dropped.
"""

BOOT_ORIGIN_PREFIX = "@"
"""Begins the origin of the entry that a node adds to `heard` while it expects its peers to replay earlier events."""

EventStreamId = tuple[str, int]
"""(origin, run): identifies the events that one node publishes between a start and the next restart."""


def drop_earliest_runs(cursors: dict[EventStreamId, int], publisher: str) -> None:
    """Remove all but the last `RUNS_MAX` runs (starts) of `publisher` from the position of a subscription."""
    runs = sorted(run for origin, run in cursors if origin == publisher)
    for run in runs[:-RUNS_MAX]:
        del cursors[publisher, run]


def advance_cursors(cursors: dict[EventStreamId, int], places: Iterable[tuple[str, int, int]]) -> None:
    """Move the position of a subscription past these events, each given as (origin, run, seq)."""
    for publisher, run, seq in places:
        if (publisher, run) in cursors:
            cursors[publisher, run] = max(seq, cursors[publisher, run])
            continue
        if all(origin != publisher for origin, _ in cursors):
            cursors[publisher, 0] = 0  # no earlier run of this publisher has been read
        cursors[publisher, run] = seq
        drop_earliest_runs(cursors, publisher)


class ResumeState(Protocol):
    """The position of one subscription, from which it resumes after a reconnect."""

    may_lack_peers: bool
    """Whether only other members can supply what was missed during a restart, and the daemon may have none."""

    def request(self) -> RpcRequest[dict[str, Any]]:
        """Build the request that starts the subscription, or resumes it from the current position."""

    def on_subscribed(self, response: dict[str, Any]) -> None:
        """Update the position from the daemon's response to the subscribe request."""

    def on_notification(self, notice: Notice) -> object:
        """Advance the position past a notification that is being delivered to the application."""


class EventResumeState:
    """The position of an event subscription: the last sequence number read from each publisher."""

    def __init__(
        self, pattern: str, replay: bool | int, resume: list[Place] | None, answers: bool = False
    ) -> None:
        self._pattern = pattern
        self._answers = answers
        self.may_lack_peers = not answers
        self._replay, self._resume = replay, resume
        self._cursors: dict[EventStreamId, int] | None = None
        self._replay_heads: dict[EventStreamId, int] = {}
        """The latest sequence number of each stream when the initial replay began. Empty after the replay."""
        self._replay_remaining = inf if replay is True else replay
        """The maximum number of events that the initial replay may still deliver."""
        self._lost = 0
        self.is_loss_uncertain = False
        """Whether the latest loss that an event has reported, or will report, may not have happened at all."""
        self._places_before_loss: list[Place] = []
        """The position that the application sees until an event has told it of the latest loss."""
        self.responder = ResponderState()

    @property
    def places(self) -> list[Place]:
        if self._lost:
            return self._places_before_loss
        return as_places(self._replay_heads | (self._cursors or {}))

    def request(self) -> RpcRequest[dict[str, Any]]:
        """Build the request that starts or resumes the event subscription.

        A responder (`answers`) does not resume missed requests, because their senders were already notified that it
        was gone. It keeps those that it has received, in `responder`.
        """
        if self._cursors is None:
            return requests.subscribe(self._pattern, self._replay, self._resume, self._answers)
        resume = None if self._answers else as_places(self._cursors)
        return requests.subscribe(self._pattern, bool(self._replay_heads), resume, self._answers)

    def on_subscribed(self, response: dict[str, Any]) -> None:
        expects_peers = any(origin.startswith(BOOT_ORIGIN_PREFIX) for origin, _, _ in response["heard"])
        self.may_lack_peers = not (self._answers or expects_peers)
        if self._cursors is None:
            places = response["heard"] if self._resume is None else self._resume
            start = {(origin, run): seq for origin, run, seq in places}
            self._replay_heads, self._cursors = (
                (start, {}) if self._replay and self._resume is None else ({}, start)
            )

    def on_notification(self, notice: Notice) -> Event | None:
        """Return the event in a notification and advance the cursor.

        Returns None for a `lagged` notification, whose count is added to `lost` of the next event. A request
        that needs a permit goes to `responder` instead, as do the notifications about permits.
        """
        params = notice.params
        if notice.method in ("permit", "responding"):
            self.responder.on_notification(notice)
            return None
        if notice.method == "lagged":
            self._places_before_loss = self.places
            if params["lost"]:
                adds_to_certain_loss = self._lost > 0 and not self.is_loss_uncertain
                self.is_loss_uncertain = params.get("uncertain", False) and not adds_to_certain_loss
            self._lost += params["lost"]
        if self._cursors is not None:
            advance_cursors(self._cursors, params.get("heard", ()))
        if notice.method == "lagged":
            return None
        event = Event(**{name: params[name] for name in Event._fields if name in params}, lost=self._lost)
        if event.seq:
            self._advance((event.origin, event.run), event.seq)
        self._lost = 0
        if params.get("needs_permit"):
            self.responder.add(event)
            return None
        return event

    def _advance(self, stream: EventStreamId, seq: int) -> None:
        cursors = self._cursors = self._cursors or {}
        is_new = stream not in cursors
        if is_new and all(origin != stream[0] for origin, _ in (*cursors, *self._replay_heads)):
            cursors[stream[0], 0] = 0  # no earlier run of this publisher has been read
        cursors[stream] = seq
        if is_new:
            drop_earliest_runs(cursors, stream[0])
        self._replay_remaining -= 1
        if self._replay_heads and (seq > self._replay_heads.get(stream, 0) or self._replay_remaining <= 0):
            # The replay is over.
            self._cursors = cursors | {
                stream_id: max(head, cursors.get(stream_id, 0))
                for stream_id, head in self._replay_heads.items()
            }
            self._replay_heads = {}


class WatchResumeState:
    """The position of a key watch, held as a resume token."""

    may_lack_peers = False

    def __init__(self, prefix: Bytes, keyspace: str | None, token: str | None, changes_only: bool) -> None:
        self._prefix = prefix
        self._keyspace = keyspace
        self._changes_only = changes_only
        self.token = token
        self.has_more = True
        """Whether the daemon still has a backlog of existing entries to send."""
        self.unavailable: list[int] = []
        """The shards from which the watch currently receives nothing, because no replica responds."""

    def __str__(self) -> str:
        return f"{self._prefix!r} in the keyspace {self._keyspace or 'default'}"

    def request(self) -> RpcRequest[dict[str, Any]]:
        return requests.watch(self._prefix, self._keyspace, self.token, self._changes_only)

    def on_subscribed(self, response: dict[str, Any]) -> None:
        self.token, self.has_more = response.get("resume", response["token"]), response["more"]

    def on_notification(self, notice: Notice) -> list[Change]:
        """Return the changes in a watch notification and advance the resume token.

        Only the last change gets the notification's token. The others get a token that resumes before the whole
        batch, so that no change is skipped.
        """
        params, previous_token = notice.params, self.token or ""
        self.unavailable = params.get("unavailable", [])
        if notice.method != "watch":
            self.token, self.has_more = params["token"], True
            return [Change("resync", b"", None, None, self.token)]
        midway = params.get("midway", previous_token)  # a batch of one change may lack it
        changes = [
            Change(event["type"], event["key"], event.get("value"), event["version"], midway)
            for event in params["events"]
        ]
        changes[-1:] = [change._replace(token=params["token"]) for change in changes[-1:]]
        self.token, self.has_more = params["token"], params["more"]
        return changes


class MemberResumeState:
    """The position of a membership subscription: the last run id and state seen for each member."""

    may_lack_peers = False

    def __init__(self) -> None:
        self._last_seen: dict[str, tuple[int, str]] | None = None

    def request(self) -> RpcRequest[dict[str, Any]]:
        last_seen = self._last_seen
        return requests.members_subscribe(
            None if last_seen is None else [(node, *seen) for node, seen in last_seen.items()]
        )

    def on_subscribed(self, response: dict[str, Any]) -> None:
        listed = {node: (run, state) for node, run, state in response.get("heard", ())}
        last_seen = listed if self._last_seen is None else self._last_seen
        self._last_seen = {node: seen for node, seen in last_seen.items() if node in listed}

    def on_notification(self, notice: Notice) -> None:
        if notice.method == "members.changed" and self._last_seen is not None:
            params = notice.params
            self._last_seen[params["id"]] = (params["run"], params["state"])


class CacheResumeState:
    """The state of a cache invalidation subscription. It records only whether it has subscribed before."""

    may_lack_peers = False

    def __init__(self, pattern: Bytes | None) -> None:
        self._pattern, self._has_subscribed = pattern, False

    def request(self) -> RpcRequest[dict[str, Any]]:
        return requests.cache_subscribe(self._pattern, self._has_subscribed)

    def on_subscribed(self, _: dict[str, Any]) -> None:
        self._has_subscribed = True

    def on_notification(self, _: Notice) -> None:
        pass


def as_places(cursors: dict[EventStreamId, int]) -> list[Place]:
    return [(origin, run, seq) for (origin, run), seq in cursors.items()]
