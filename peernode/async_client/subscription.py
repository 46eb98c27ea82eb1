"""Async subscriptions, each on a dedicated connection.

The daemon buffers recent events per subscription, so a slow consumer blocks no other client. After a daemon
restart, the task that is waiting for the next notification resubscribes.
"""

import socket as sockets
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Self

import anyio
from anyio.lowlevel import checkpoint

from ..client.answers import Change, Event, Notice, Place
from ..client.calls import requests
from ..client.calls.requests import Bytes
from ..client.errors import NoDaemon, PeernodeError, disconnected_error
from ..client.session_token import ObservingSession
from ..client.transport.reconnect import (
    RECONNECT_INTERVAL_S,
    SILENCE_CHECK_S,
    DaemonOutage,
    warn_if_single_member,
)
from ..client.transport.resume_state import EventResumeState, ResumeState, WatchResumeState
from ..responses import Member
from ..system.boot_clock import boot_time_s
from .connection import AsyncChannel


class AsyncSubscription(AsyncChannel):
    """The dedicated connection of one subscription. It is closed together with the client's `channel`."""

    kind = "subscription"
    notices_max = None

    def __init__(
        self, sock: sockets.socket, path: Path, channel: AsyncChannel, state: ResumeState, uses_session: bool
    ) -> None:
        super().__init__(
            sock,
            path,
            channel.timeout_s,
            channel.reconnect_policy,
            session=channel.session if uses_session else None,
            password=channel.password,
        )
        self._state, self._client = state, channel
        self._resubscribe_lock = anyio.Lock()

    async def subscribe(self) -> None:
        """Send the subscribe request and record its response. Raises `PeernodeError`."""
        self._state.on_subscribed(await self.call(self._state.request()))

    async def receive(self) -> Notice:
        while True:
            try:
                while (should_leave := self._client.should_leave) is not None:
                    with anyio.move_on_after(SILENCE_CHECK_S):
                        return await self.next_notice()
                    if should_leave(self.path):
                        self._connection.close_with(disconnected_error(self.path))
                return await self.next_notice()
            except NoDaemon:
                await self.await_daemon()

    async def next_notice(self) -> Notice:
        """Return the next notification. If the connection is lost, raise `NoDaemon` instead of resubscribing."""
        self.check_usable()
        with self._closing_if_interrupted():
            await self._connection.wait(lambda: bool(self._notices))
        return self._notices.popleft()

    async def has_notice(self) -> bool:
        """Return whether `next_notice` would return at once."""
        with self._closing_if_interrupted():
            while not self._notices and self._connection.poll():
                await checkpoint()
        return bool(self._notices)

    async def await_daemon(self) -> None:
        async with self._resubscribe_lock:
            await self._await_daemon()

    async def reconnect(self) -> None:
        raise NoDaemon(f"this subscription lost its connection to {self.path}", hint="subscribe again")

    async def _await_daemon(self) -> None:
        """Wait until the daemon is back, and subscribe again, if no other task has. Raises PeernodeError."""
        outage: DaemonOutage | None = None
        members: list[Member] = []
        while self.is_lost():
            self.check_usable()
            try:
                members = await self._resubscribe()
            except PeernodeError as failure:
                self.check_usable()
                outage = outage or DaemonOutage(self.path, self.reconnect_policy, self.timeout_s)
                outage.on_failure(failure)
                await anyio.sleep(RECONNECT_INTERVAL_S)
        if outage is not None:
            outage.on_reconnected()
        warn_if_single_member(members, self.reconnect_policy)

    async def _resubscribe(self) -> list[Member]:
        """Reconnect and subscribe again.

        Returns the member list if missed notifications have to be replayed by other members, and otherwise an empty
        list.
        """
        is_subscribed = False
        try:
            self.path = self._client.path  # a pooled client may fail over to another daemon
            await super().reconnect()
            await self.subscribe()
            members = await self.call(requests.members()) if self._state.may_lack_peers else []
            is_subscribed = True
            return members
        finally:
            if not is_subscribed:
                self._connection.close_with(disconnected_error(self.path))


class AsyncNotices:
    """A subscription to membership changes or cache invalidations, created by `AsyncClient`.

    Iteration waits indefinitely for the next notice. After a daemon restart, the subscription resumes and reports
    the changes it missed. Raises `NoDaemon` if the daemon is down for longer than the `reconnect_s` passed to
    `connect`, and `Closed` if the client is closed.
    """

    def __init__(self, subscription: AsyncSubscription, heard: ResumeState) -> None:
        self._subscription, self._state = subscription, heard

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Notice:
        notice = await self._subscription.receive()
        self._state.on_notification(notice)
        return notice


class AsyncChanges:
    """A stream of key changes, created by `AsyncClient.watch`.

    Iteration waits indefinitely for the next change. After a daemon restart, the watch resumes with the changes it
    missed. Raises `NoDaemon` if the daemon is down for longer than the `reconnect_s` passed to `connect`, and
    `Closed` if the client is closed.
    """

    def __init__(self, subscription: AsyncSubscription, heard: WatchResumeState) -> None:
        self._subscription, self._state = subscription, heard
        self._changes: deque[Change] = deque()

    def __repr__(self) -> str:
        return f"<AsyncChanges of {self._state}>"

    @property
    def unavailable_shards(self) -> list[int]:
        """The shards that had no reachable replica at the last notification. The watch waits for them."""
        return self._state.unavailable

    @property
    def is_complete(self) -> bool:
        """Whether the watch has caught up: all existing entries were returned, and only new changes follow."""
        return not (self._changes or self._state.has_more)

    def __aiter__(self) -> Self:
        return self

    async def initial(self) -> list[Change]:
        """Wait until the watch has caught up, and return the existing entries as a list of changes."""
        changes: list[Change] = []
        while not self.is_complete:
            if not self._changes:
                await self._read()
            changes += self._changes
            self._changes.clear()
        return changes

    async def __anext__(self) -> Change:
        while not self._changes:
            await self._read()
        return self._changes.popleft()

    async def _read(self) -> None:
        self._changes += self._state.on_notification(await self._subscription.receive())


class AsyncEvents:
    """A subscription to events, created by `AsyncClient.subscribe`.

    Iteration waits indefinitely for the next event. After a daemon restart, the subscription resumes with the
    events it missed. Raises `NoDaemon` if the daemon is down for longer than the `reconnect_s` passed to `connect`,
    and `Closed` if the client is closed.
    """

    def __init__(self, subscription: AsyncSubscription, heard: EventResumeState) -> None:
        self._subscription = subscription
        self._state = heard
        self._responder = heard.responder

    @property
    def places(self) -> list[Place]:
        """The read position in each node's event stream. Pass the list to a later `subscribe` as `resume`."""
        return self._state.places

    @property
    def is_loss_uncertain(self) -> bool:
        """Whether the latest event's `lost` is only a possibility, as when the lost events' topics are unknown."""
        return self._state.is_loss_uncertain

    async def reply(
        self,
        request: Event,
        data: Bytes | None = None,
        *,
        error: str | None = None,
        exit_code: int | None = None,
        stderr: str = "",
    ) -> None:
        """Reply to `request` with `data`, or with an `error` message and a failed command's `exit_code` and `stderr`.

        If the daemon is restarting, this waits for it. If it does not return in time, the reply is dropped.
        """
        call = self._responder.reply(request, data, error, exit_code, stderr)
        with self._responder.replying(request):
            try:
                await self._subscription.call(call)
            except NoDaemon:
                if call.method == "event.answer":
                    await self._subscription.await_daemon()
                    await self._subscription.call(call)
                else:
                    self._subscription.check_usable()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while (event := self._responder.take(boot_time_s())) is None:
            with self._responder.calling(boot_time_s()) as calls:
                for call in calls:
                    await self._subscription.call(call)
            if (event := self._state.on_notification(await self._subscription.receive())) is not None:
                break
        return event


@asynccontextmanager
async def open_subscription(
    channel: AsyncChannel, state: ResumeState, *, uses_session: bool = True
) -> AsyncIterator[AsyncSubscription]:
    """Open a subscription for the client that owns `channel`, and close it when the block exits.

    With `uses_session`, it waits for the writes that a `Cluster` has observed. Raises `PeernodeError`.
    """
    channel.check_usable()
    with closing(
        AsyncSubscription(*await channel.open_another(), channel, state, uses_session)
    ) as subscription:
        channel.subscriptions.add(subscription)
        try:
            channel.check_usable()  # the client may have been closed while connecting
            await subscription.subscribe()
            # A subscription resumes from its own position, even if the session's last writes died with their node.
            subscription.session = subscription.session and ObservingSession(subscription.session)
            yield subscription
        finally:
            channel.subscriptions.discard(subscription)


@asynccontextmanager
async def open_notices(channel: AsyncChannel, state: ResumeState) -> AsyncIterator[AsyncNotices]:
    """Subscribe to membership or cache notices for the duration of the block. Raises `PeernodeError`."""
    async with open_subscription(channel, state) as subscription:
        yield AsyncNotices(subscription, state)


@asynccontextmanager
async def open_changes(channel: AsyncChannel, state: WatchResumeState) -> AsyncIterator[AsyncChanges]:
    """Watch keys for the duration of the block. Raises `PeernodeError`."""
    async with open_subscription(channel, state) as subscription:
        yield AsyncChanges(subscription, state)


@asynccontextmanager
async def open_events(channel: AsyncChannel, state: EventResumeState) -> AsyncIterator[AsyncEvents]:
    """Subscribe to events for the duration of the block. Raises `PeernodeError`."""
    async with open_subscription(channel, state) as subscription:
        yield AsyncEvents(subscription, state)
