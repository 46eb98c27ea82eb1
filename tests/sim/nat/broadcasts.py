"""Publishes events and invalidates cached keys, and checks what the clients of each process are told (N5).

Neither is stored on disk. A broadcast is therefore due to the processes that were running when it was made, for as
long as a running process has it.
"""

from dataclasses import dataclass, field
from functools import partial
from itertools import count

from peernode.protocol.features.events.bus import Publish
from peernode.protocol.features.events.replay_buffer import EventCursor
from peernode.protocol.invalidation import Invalidate
from peernode.protocol.outcomes import Published

TOPIC = "broadcast"
STARTED_S = 4.0
"""How long a new process needs a link. Until then, it cannot tell new events from those before its start."""


@dataclass
class Client:
    """A subscriber and a cache of one process. Each broadcast has a unique subject."""

    cursor: EventCursor
    has_started: bool = False
    events: set[bytes] = field(default_factory=set)
    invalidated: set[bytes] = field(default_factory=set)
    due_events: set[bytes] = field(default_factory=set)
    cached: set[bytes] = field(default_factory=set)


class Broadcasts:
    """The clients of all running processes, by host name."""

    def __init__(self, swarm):
        self._swarm, self._numbers = swarm, count()
        self._clients = {}

    def on_boot(self, host):
        cursor = EventCursor(host.node.queries.replay_buffer, lambda event: event.body.topic == TOPIC)
        self._clients[host.name] = Client(cursor)

    def on_invalidated(self, host, effect):
        client = self._clients[host.name]
        if effect.is_glob:
            client.cached.clear()
        else:
            client.cached.discard(effect.subject)
            client.invalidated.add(effect.subject)

    def send(self, host):
        """Publish an event on a host, and invalidate a key that all other processes have cached."""
        if host.node is None or host.is_paused:
            return
        subject = b"%b/%d" % (host.name.encode(), next(self._numbers))
        for name, client in self._running():
            client.has_started |= any(
                self._swarm.views.connected_for_s(name, other, self._swarm.now) > STARTED_S
                for other in self._swarm.hosts
            )
            (client.invalidated if name == host.name else client.cached).add(subject)
        publish = Publish(partial(self._on_published, subject), TOPIC, subject, acks=0)
        self._swarm.handle(host, publish, Invalidate(subject, is_glob=False))

    def missing(self):
        """Describe what clients have not been told yet."""
        clients = self._running()
        for _, client in clients:
            while (event := client.cursor.peek()) is not None:
                client.events.add(event.body.data)
                client.cursor.advance()
        events = set().union(*(client.events for _, client in clients))
        invalidated = set().union(*(client.invalidated for _, client in clients))
        problems = []
        for name, client in clients:
            if len(lost := (client.due_events & events) - client.events) > client.cursor.lost:
                problems.append(f"{name} lacks the events {sorted(lost)}, and lags by {client.cursor.lost}")
            if stale := client.cached & invalidated:
                problems.append(f"{name} still caches {sorted(stale)}")
        return problems

    def _on_published(self, subject, outcome):
        for _, client in self._running():
            if client.has_started and isinstance(outcome, Published):
                client.due_events.add(subject)

    def _running(self):
        return [(name, it) for name, it in self._clients.items() if self._swarm.hosts[name].node is not None]
