"""The subscriptions of a client connection, and the delivery of their notifications.

The daemon never blocks on a client that does not read. Notifications that do not fit in the send buffer are dropped
and counted. When the client reads again, it receives a `lagged` notification with that count, at the position of
the gap.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

from peernode.protocol.errors import RequestError

from ..limits import CLIENT_ITEM_BYTES, CLIENT_SUBSCRIPTIONS_MAX, SMALL_MESSAGE_BYTES
from ..runtime.client_memory import Account
from .access.control import ClientOrigin, Login

PARSED_BYTES_PER_BYTE = 32
"""The memory that one byte of a subscription's pattern or resume token takes once it is parsed, at most."""

SendNotification = Callable[[str, dict[str, object], bool], bool]
"""A function (method, params, always) that queues a notification for a client.

It returns False without queuing if the send buffer is full, unless `always` is set.
"""


def is_large(params: dict[str, Any]) -> bool:
    """Whether a notification carries a large event, or many bytes of keys and values."""
    changes = (len(event["key"]) + len(event.get("value") or b"") for event in params.get("events", ()))
    return len(params.get("data", b"")) + sum(changes) > SMALL_MESSAGE_BYTES


class Subscription:
    """One stream of notifications on a client connection.

    `on_drained` is called when the connection's send buffer becomes empty, and `on_close` when the client
    disconnects.
    """

    def __init__(self, subscription_id: int, send: SendNotification) -> None:
        self.id = subscription_id
        self.on_drained: Callable[[], object] = self.report_lost
        self.on_close: Callable[[], object] = lambda: None
        self._send = send
        self._lost = 0

    def notify(self, method: str, **params: object) -> None:
        """Send a notification, or drop it and count it as lost if the client's send buffer is full."""
        if not (self.report_lost() and self.try_notify(method, **params)):
            self._lost += 1

    def try_notify(self, method: str, **params: object) -> bool:
        """Send a notification, or return False if the send buffer is full so that the caller can retry later."""
        return self._send(method, {"subscription": self.id, **params}, False)

    def report_lost(self) -> bool:
        """Send a `lagged` notification with the number of dropped notifications, if any were dropped.

        Return False if that report is still pending because the send buffer is full.
        """
        if self._lost and self.try_notify("lagged", lost=self._lost):
            self._lost = 0
        return not self._lost


class LoginConnection(Protocol):
    """A connection on which a client can call `auth.login`."""

    origin: ClientOrigin
    is_owner: bool

    @property
    def ticket_user(self) -> str:
        """The user to whom the client's ticket restricts this connection, or an empty string."""

    @property
    def has_other_requests(self) -> bool:
        """Whether any request besides the current one is unanswered."""

    def begin_login(self) -> None:
        """Withdraw the rights of `default`, so that requests behind a rejected password are refused."""

    def log_in(self, login: Login) -> RequestError | None:
        """Serve all further requests as `login`, and close the connection when that ends."""


class NotificationSink:
    """Sends notifications to one client connection, and owns its subscriptions and cleanup callbacks."""

    def __init__(
        self, send: SendNotification, login: Login | None = None, connection: LoginConnection | None = None
    ) -> None:
        self._send, self.connection = send, connection
        self.login = login
        """The user whose grants limit the requests, or None if the client has named no user."""
        self._subscriptions: list[Subscription] = []
        self._close_callbacks: dict[object, Callable[[], object]] = {}
        self._is_closed = False
        self._reused: Subscription | None = None
        self.on_request: Callable[[], None] | None = None
        """Called before each method call on this connection."""
        self.on_hang_up: dict[object, Callable[[], object]] = {}
        """For each open request that must not outlive its client, the function that ends it.

        A request removes its item when it ends.
        """
        self.key_queues: dict[tuple[str, bytes], Any] = {}
        """By keyspace and key, the requests that later ones must not overtake (features/request_order.py)."""
        self.account: Account | None = None
        """The memory of a connection that can hold more than one request or subscription."""

    def pin(self, size: int) -> None:
        """Count memory that stays until the connection closes, or until the negative size is pinned."""
        if self.account is not None:
            self.account.pin(size)

    @property
    def user(self) -> str:
        """The name of the user who has logged in, or an empty string."""
        return self.login.user if self.login else ""

    @property
    def has_subscriptions(self) -> bool:
        return bool(self._subscriptions)

    @property
    def has_state(self) -> bool:
        """Whether earlier requests have left subscriptions, tracked keys or anything else to clean up."""
        return bool(self._subscriptions or self._close_callbacks)

    def calls_on_close(self, key: object) -> bool:
        return key in self._close_callbacks

    def call_on_close(self, key: object, callback: Callable[[], object]) -> None:
        """Register a callback to run when the connection closes, replacing any callback with the same `key`.

        The callback runs immediately if the connection is already closed, which can happen while a request is
        waiting.
        """
        if self._is_closed:
            callback()
        else:
            self._close_callbacks[key] = callback

    def subscribe(self, state_bytes: int = 0) -> Subscription | RequestError:
        """Open a subscription with an id that is unique within this connection. It keeps about `state_bytes`.

        Return an error if the connection is closed or has too many subscriptions.
        """
        if self._is_closed:
            return RequestError("unavailable", "the connection is closed")
        if self._reused is not None:
            return self._reused
        if len(self._subscriptions) >= CLIENT_SUBSCRIPTIONS_MAX:
            text = f"this connection has reached the limit of {CLIENT_SUBSCRIPTIONS_MAX} subscriptions"
            return RequestError("overloaded", text, "open another connection for more")
        self.pin(CLIENT_ITEM_BYTES + state_bytes)
        self._subscriptions.append(Subscription(len(self._subscriptions) + 1, self._send))
        return self._subscriptions[-1]

    @contextmanager
    def reusing(self, subscription: Subscription) -> Iterator[None]:
        """Make `subscribe` return `subscription` in the block, so that a new source continues its notifications."""
        self._reused = subscription
        try:
            yield
        finally:
            self._reused = None

    def notify(self, method: str, params: dict[str, object], *, always: bool = False) -> bool:
        """Send a notification that belongs to no subscription. Return False if the send buffer is full.

        `always` bypasses the buffer limit; use it only for small, infrequent notifications.
        """
        return self._send(method, params, always)

    def find(self, subscription_id: int) -> Subscription | None:
        """Return the open subscription with the given id, or None."""
        return (
            self._subscriptions[subscription_id - 1]
            if 0 < subscription_id <= len(self._subscriptions)
            else None
        )

    def on_drained(self) -> None:
        """Let each subscription send its pending notifications, now that the send buffer is empty."""
        for subscription in self._subscriptions:
            subscription.on_drained()

    def hang_up(self) -> None:
        """Tell the open requests that their client is gone. The connection may stay until they have responded."""
        while self.on_hang_up:
            self.on_hang_up.popitem()[1]()

    def close(self) -> None:
        """Close all subscriptions and run the cleanup callbacks, because the client has disconnected."""
        self.hang_up()
        self._is_closed = True
        for subscription in self._subscriptions:
            subscription.on_close()
        self._subscriptions.clear()
        for callback in self._close_callbacks.values():
            callback()
        self._close_callbacks.clear()
