"""A channel of kombu, whose queues are job queues. Broadcasts and their replies are events, which touch no disk."""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from queue import Empty
from threading import Thread
from typing import Any

from kombu.exceptions import ChannelError
from kombu.transport import virtual
from kombu.utils.json import dumps, loads

from ..client import Client, Events, NoDaemon, PeernodeError
from ..client.jobs.outcomes import End, Job, Outcome, Rules
from ..client.jobs.store import QueueStore
from ..client.jobs.threads import ThreadedWorker
from ..client.jobs.worker import BATCH_JOBS_MAX, is_passing, log_failure
from ..client.locations import patiently

Message = dict[str, Any]

BROADCAST_SUFFIXES = (".pidbox", "celeryev")
"""The exchanges of remote control, its replies, and monitoring. All exchanges of the type `fanout` count too."""
BROADCASTS_MAX = 10_000
"""The broadcasts that wait for their consumer. Older ones are dropped."""
MALFORMED = (ValueError, LookupError, TypeError, RecursionError)


class Listener:
    """Collects the broadcasts of one queue in a thread."""

    def __init__(self, events: Events, matches: Callable[[str], object], wake: Callable[[], None]) -> None:
        self.events = events
        self.messages: deque[Message] = deque(maxlen=BROADCASTS_MAX)
        Thread(target=self._run, args=(matches, wake), name="peernode-celery", daemon=True).start()

    def _run(self, matches: Callable[[str], object], wake: Callable[[], None]) -> None:
        with suppress(PeernodeError):  # the channel was closed
            for event in self.events:
                with suppress(*MALFORMED):
                    message = loads(event.data)
                    if matches(message["properties"]["delivery_info"]["routing_key"]):
                        self.messages.append(message)
                        wake()


class Prefetch:
    """The demand of one queue. All queues of a channel share its prefetch count."""

    def __init__(self, channel: Channel, queue: str) -> None:
        self._channel, self._queue = channel, queue

    def room(self, _: int) -> int:
        channel = self._channel
        if self._queue not in channel.consumed_queues:
            return 0
        unfinished = sum(threads.worker.unfinished for threads in channel.workers.copy().values())
        return (channel.qos.prefetch_count or BATCH_JOBS_MAX) - unfinished


class Channel(virtual.Channel):
    """The transport options `lease`, `tries` and `backoff` are those of `Queue.work`."""

    supports_fanout = True
    do_restore = False  # a worker returns its jobs when it closes

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._node: Client = connection.location.node
        self._keyspace: str = connection.location.keyspace
        settings = connection.client.transport_options
        self._rules = Rules(
            **{name: settings[name] for name in ("lease", "tries", "backoff") if name in settings}
        )
        self.workers: dict[str, ThreadedWorker] = {}
        self._listeners: dict[str, Listener] = {}
        self._unacknowledged: dict[str, tuple[ThreadedWorker, Job]] = {}
        self._without_acks: set[str] = set()

    def close(self) -> None:
        for threads in self.workers.values():
            threads.close()
        for listener in self._listeners.values():
            listener.events.close()
        self.workers, self._listeners = {}, {}
        super().close()

    # Publishing

    def basic_publish(self, message: Message, exchange: str, routing_key: str, **options: Any) -> None:
        if self._is_broadcast(exchange):
            self._inplace_augment_message(message, exchange, routing_key)
            with suppress(NoDaemon):
                self._node.publish(self._topic_of(exchange), dumps(message), acks=0)
        elif exchange and not self._lookup(exchange, routing_key):
            # Bindings are not stored, so another process may have the queue, and the task must not vanish.
            raise ChannelError(f"no queue of this process is bound to {exchange!r} for {routing_key!r}")
        else:
            super().basic_publish(message, exchange, routing_key, **options)

    def _put(self, queue: str, message: Message, **_: Any) -> None:
        """Enqueue a task. One with an ETA waits in the queue, and not in a worker's memory."""
        eta = message["headers"].get("eta")
        due = datetime.fromisoformat(eta) if isinstance(eta, str) else None
        delay_s = (due - datetime.now(UTC)).total_seconds() if due and due.tzinfo else 0
        try:
            patiently(
                partial(self._node.queue(queue, keyspace=self._keyspace).put, dumps(message), delay=delay_s)
            )
        except PeernodeError as error:
            if not is_passing(error):
                raise
            raise ConnectionError(error.message) from error  # kombu retries, and raises `OperationalError`

    def _is_broadcast(self, exchange: str) -> bool:
        return bool(exchange) and (
            exchange.endswith(BROADCAST_SUFFIXES) or self.typeof(exchange).type == "fanout"
        )

    def _topic_of(self, exchange: str) -> str:
        return f"celery.{self._keyspace}.{exchange}"

    # Consuming

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str, queue: str) -> None:
        """Subscribe to broadcasts at once, because a reply may come before its consumer starts."""
        if self._is_broadcast(exchange) and queue not in self._listeners:
            lookup = partial(
                self.typeof(exchange).lookup, [(routing_key, pattern, queue)], exchange, default=None
            )
            events = self._node.subscribe(self._topic_of(exchange))
            self._listeners[queue] = Listener(events, lookup, self.connection.wake)

    @property
    def consumed_queues(self) -> list[str]:
        return list(self._active_queues)

    def basic_consume(self, queue: str, no_ack: bool, *arguments: Any, **options: Any) -> None:
        super().basic_consume(queue, no_ack, *arguments, **options)
        if no_ack:
            self._without_acks.add(queue)
        if queue not in self._listeners and queue not in self.workers:
            store = QueueStore(self._node, queue, self._keyspace)
            demand = Prefetch(self, queue)
            self.workers[queue] = ThreadedWorker(self._node, store, self._rules, demand, self.connection.wake)
        self.connection.wake()
        self._wake_pumps()

    def basic_qos(self, *arguments: Any, **options: Any) -> None:
        super().basic_qos(*arguments, **options)
        self._wake_pumps()

    def _wake_pumps(self) -> None:
        for threads in self.workers.values():
            threads.pump_bell.ring()

    def take(self, queue: str) -> Message:
        """Return the next message of a consumed queue, or raise `Empty`."""
        if (listener := self._listeners.get(queue)) is not None and listener.messages:
            return listener.messages.popleft()
        threads = self.workers.get(queue)
        while threads is not None and (job := threads.take()) is not None:
            try:
                message, tag = loads(job.data), self._next_delivery_tag()
                message["properties"]["delivery_tag"] = tag
                message["properties"]["delivery_info"]["redelivered"] = bool(
                    job.entry.losses or job.entry.tries
                )
                self.Message(message, channel=self)
            except (*MALFORMED, AttributeError) as error:
                threads.worker.finish(job, log_failure(job, error))
                continue
            self._unacknowledged[tag] = threads, job
            if queue in self._without_acks:
                self._finish(tag, End.DONE)
            return dict(message)
        raise Empty

    def _get(self, queue: str, timeout: float | None = None) -> Message:
        raise ChannelError("a queue of peernode needs a consumer, and has no `basic_get`")

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        self.qos.ack(delivery_tag)
        self._finish(delivery_tag, End.DONE)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        self.qos.ack(delivery_tag)
        self._finish(delivery_tag, "Celery has rejected it" if requeue else End.DONE)

    def _finish(self, delivery_tag: str, outcome: Outcome) -> None:
        if (delivery := self._unacknowledged.pop(delivery_tag, None)) is not None:
            threads, job = delivery
            threads.worker.finish(job, outcome)
            self._wake_pumps()  # the other queues have room too

    # Administration

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Count the waiting tasks only for a passive declaration, because kombu declares queues all the time."""
        declared = super().queue_declare(queue, passive, **options)
        if not passive:
            return declared
        counts = self._node.queue(declared.queue, keyspace=self._keyspace).counts()
        return declared._replace(message_count=counts["waiting"])

    def _purge(self, queue: str) -> int:
        if (listener := self._listeners.get(queue)) is not None:
            listener.messages.clear()
            return 0
        return self._node.queue(queue, keyspace=self._keyspace).purge()

    def _delete(self, queue: str, exchange: str, *_: Any, **options: Any) -> None:
        if not self._is_broadcast(exchange):
            self._purge(queue)
        elif (listener := self._listeners.pop(queue, None)) is not None:
            listener.events.close()
