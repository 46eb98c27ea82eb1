"""The publish/subscribe workload. Every process has one subscriber that reads immediately, and one slow one.

- E1: each subscriber receives a publisher's events in order and without duplicates
- E2: if events are missing, the subscriber is notified how many
- E3: events published after the faults have stopped reach every subscriber
- E4: a publish is acknowledged only when another member has the event
- E5: a node gives up on no event while it is connected to the publisher and the publisher still has the event
- E6: the events that a subscriber gets from a publisher begin with the first one since it subscribed, or with a
  notice of loss

For each invariant, test_event_mutants.py has a mutant that violates it.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from peernode.protocol.features.events.bus import Publish
from peernode.protocol.features.events.replay_buffer import EventCursor
from peernode.protocol.node import Node
from peernode.protocol.outcomes import Published

from ..checks import require

if TYPE_CHECKING:
    from ..hosts import Host
    from ..simulation import Swarm

Stream = tuple[bytes, int]


REPLAY_S = 3.0


class Subscriber:
    """One event subscriber, which exists for as long as its node's process runs.

    `earlier` is the number of events that each stream had when it subscribed.
    """

    def __init__(
        self, name: str, node: Node, earlier: Counter[Stream], can_replay: Callable[[Stream], bool]
    ) -> None:
        self.name, self._can_replay = name, can_replay
        self._earlier = earlier.copy()
        self.last_received: dict[Stream, int] = {}
        self.reported_lost = 0
        """The number of events that the node has reported to this subscriber as lost."""
        self._missed = 0
        self._reader = EventCursor(node.components.events.replay_buffer, lambda event: event.seq > 0)

    def read(self, count: int) -> None:
        """Read up to `count` events, and check their order and any gaps."""
        for _ in range(count):
            event = self._reader.peek()
            self.reported_lost += self._reader.lost
            self._reader.lost = 0
            if event is None:
                return
            self._reader.advance()
            if event.stream not in self.last_received:
                first = self._earlier[event.stream] + 1
                require(
                    event.seq <= first or self.reported_lost > 0,
                    f"E6: {self.name} begins with {event.seq}, but subscribed before {first}",
                )
            last = self.last_received.get(event.stream, event.seq - 1)
            require(event.seq > last, f"E1: {self.name} receives {event.seq} after {last}")
            self._missed += event.seq - last - 1
            require(
                event.seq == last + 1 or not self._can_replay(event.stream),
                f"E5: {self.name} has lost {last + 1} to {event.seq - 1}, which their author still has",
            )
            require(
                self._missed <= self.reported_lost, f"E2: {self.name} is not notified that events are missing"
            )
            self.last_received[event.stream] = event.seq


class Subscribers:
    """All event subscribers of a simulation. Also publishes events, and records which were acknowledged."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._random = Random(f"events {swarm.seed}")
        self._by_host: dict[str, tuple[Subscriber, Subscriber]] = {}
        self._published: Counter[Stream] = Counter()
        self._heads: Counter[Stream] = Counter()
        """For each publisher's stream, the highest event number, whether or not it was acknowledged."""
        self._replicated: Counter[Stream] = Counter()
        """For each publisher's stream, the highest event number that any other member has received."""

    def subscribe(self, host: Host) -> None:
        """Create the fast and the slow subscriber for a node that has just started."""
        assert host.node is not None
        self._by_host[host.name] = (
            Subscriber(host.name, host.node, self._heads, partial(self._can_reach_publisher, host)),
            Subscriber(f"{host.name}, slow,", host.node, self._heads, lambda _: False),
        )

    def _can_reach_publisher(self, host: Host, stream: Stream) -> bool:
        """Return whether `host` has been connected to the stream's publisher long enough to request a replay."""
        author = self._swarm.by_id[stream[0]]
        connected_s = self._swarm.views.connected_for_s(host.name, author.name, self._swarm.now)
        return author.run == stream[1] and connected_s > REPLAY_S

    def hear(self, host: Host) -> None:
        """Let the host's subscribers read newly arrived events, and record how far each stream has replicated."""
        assert host.node is not None
        quick, slow = self._by_host[host.name]
        quick.read(1000)
        slow.read(self._random.choice((0, 0, 1, 5)))
        for stream, head in host.node.components.events.reorder_buffer.heads.items():
            self._heads[stream] = max(self._heads[stream], head)
            if stream[0] != host.keys.node_id:
                self._replicated[stream] = max(self._replicated[stream], head)

    def publish(self, host: Host) -> None:
        """Publish one event on `host`, or several in one input batch."""
        if host.node is not None:
            count = self._random.choice((1, 1, 1, 2, 10))
            self._swarm.handle(
                host, *(Publish(partial(self._on_response, host), "t", b"") for _ in range(count))
            )

    def publish_anywhere(self) -> None:
        self.publish(self._random.choice(list(self._swarm.hosts.values())))

    def _on_response(self, host: Host, outcome: object) -> None:
        if isinstance(outcome, Published):
            stream = (host.keys.node_id, host.run)
            self._published[stream] = max(self._published[stream], outcome.seq)
            self._swarm.stats["published"] += 1
            links = host.node.components.membership.dialer.linked() if host.node is not None else []
            # A link that came up in this input batch may not have existed when the event was published.
            is_alone = all(up.since_s == self._swarm.now for _, up in links)
            is_replicated = self._replicated[stream] >= outcome.seq
            require(
                is_replicated or is_alone, f"E4: {host.name} acknowledges an event that no other node has"
            )

    def at_quiet(self) -> None:
        """Check that every subscriber received the last event that each node published after the faults (E3)."""
        for host in self._swarm.hosts.values():
            for subscriber in self._by_host[host.name]:
                subscriber.read(100_000)
                self._swarm.stats["lost"] += subscriber.reported_lost
                for author in self._swarm.hosts.values():
                    stream = (author.keys.node_id, author.run)
                    require(
                        subscriber.last_received.get(stream) == self._published[stream],
                        f"E3: {subscriber.name} has received {subscriber.last_received.get(stream)} of the "
                        f"{self._published[stream]} events of {author.name}",
                    )
