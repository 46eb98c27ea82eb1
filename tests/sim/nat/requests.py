"""`RequestRun`: requests in a random network of hubs and sites, with the Python clients' real responder state.

Daemons crash, pause and lose their links, messages about permits are lost, responders are busy, paused or replaced,
and requesters are interrupted. What the responders do and what the requesters are told must satisfy:

- Q1: no request starts after its timeout, or with a permit that was asked for after it had ended.
- Q2: no request starts twice on a member.
- Q3: no request starts on a member that was not selected.
- Q4: every verdict is true.
- Q5: without faults, every responder answers that has a path to the requester.
"""

from collections import deque
from dataclasses import dataclass, field
from functools import partial
from math import inf
from random import Random

from peernode.client.answers import Event, Notice
from peernode.client.permits import ResponderState
from peernode.protocol.core.effects import NewEvents
from peernode.protocol.features.events.bus import Unsubscribe
from peernode.protocol.features.events.deliveries import SendBid
from peernode.protocol.features.events.messages import Answer, PermitRequest
from peernode.protocol.features.events.replay_buffer import EventCursor
from peernode.protocol.features.events.request_reply import EndRequest, PublishRequest
from peernode.protocol.features.events.selected import RequestMembers
from peernode.protocol.outcomes import MemberResults, Verdict

from ..cluster import faults
from ..cluster.checks import require
from .networks import draw_network
from .random_runs import RETURN_S, CheckerWithoutStates
from .simulation import NatSwarm, quiet_plan

TOPIC = "command"
FAULTS_S = 40.0


@dataclass(eq=False)
class Request:
    """What has happened to one request. `selected` is None for a plain one."""

    data: bytes
    selected: list[str] | None
    timeout_at_s: float
    ended_s: float = inf
    outcome: object = None
    starts: list[str] = field(default_factory=list)
    outputs: dict[str, bytes | None] = field(default_factory=dict)
    unserved: set[str] = field(default_factory=set)
    """The members that have had no responder at some time while the request was open."""


class Responder:
    """A `reply` program and its connection. It outlives its daemon. An old one takes no permits, and stays idle."""

    def __init__(self, run, host, *, is_old=False):
        self._run, self._host, self.is_old = run, host, is_old
        self._state, self._notices, self._bids = ResponderState(), deque(), {}
        self._asked_s = {}
        self.cursor = self._node = None
        self.is_busy = self.is_paused = self.has_exited = False
        self.clock_rate = 1.0
        self.work_s = lambda: run.rng.choice((0.0, 0.0, 0.3, 4.0))

    @property
    def is_connected(self):
        return self._node is not None and self._node is self._host.node

    def connect(self):
        if self._host.node is not None and not (self.is_connected or self.has_exited):
            self._node = self._host.node
            matches = lambda event: event.body.topic == TOPIC  # noqa: E731
            buffer = self._node.queries.replay_buffer
            self.cursor = EventCursor(buffer, matches, is_responder=True, takes_permits=not self.is_old)
            self._notify(self._node, Notice("responding", {}))

    def exit(self):
        self.has_exited = True
        if self.is_connected:
            self.cursor.close()
            self._run.handle(self._host, Unsubscribe(self.cursor))
        self._node = None

    def pause(self, for_s):
        self.is_paused = True
        self._run.at(for_s, self._resume)

    def read_events(self):
        while self.is_connected and (event := self.cursor.peek()) is not None:
            self.cursor.advance()
            require(not (self.is_old and event.offer_seq), "Q3: an old responder gets a selected request")
            if (bid := self._node.queries.bid_of(event, self.cursor)) is not None:
                self._bids[name := repr((event.node, bid))] = event.node, bid
                origin = self._run.by_id[event.node].name
                self._notify(self._node, Event(TOPIC, event.body.data, origin, event.run, event.seq, 0, name))

    def _resume(self):
        self.is_paused = False
        self._step()

    def _notify(self, node, notice):
        if node is self._node:
            self._notices.append(notice)
            self._run.at(0.001, self._step)

    def _step(self):
        """Do what `Events.hear` does, until nothing is left or a command runs."""
        while not (self.is_busy or self.is_paused or self.has_exited):
            if (event := self._state.take(self.clock_rate * self._run.now)) is not None:
                self._run.on_start(self._host, event.data, self._asked_s[event.request])
                self.is_busy = True
                self._run.at(self.work_s(), partial(self._finish, event))
                return
            with self._state.calling(self.clock_rate * self._run.now) as calls:
                for call in calls:
                    self._call(call)
            if not self._notices:
                return
            notice = self._notices.popleft()
            (self._state.add if isinstance(notice, Event) else self._state.on_notification)(notice)

    def _finish(self, event):
        self.is_busy = False
        if not self.has_exited:
            data = self._run.on_finish(self._host, event.data)
            with self._state.replying(event):
                self._call(self._state.reply(event, data, "exit 1" if data is None else None, None, ""))
            self._step()

    def _call(self, call):
        name, attempt = call.params["request"], call.params.get("attempt", 0)
        requester, bid = self._bids[name]
        if attempt:
            self._asked_s[name] = self._run.now
        if self.is_connected:
            message = PermitRequest(bid, attempt) if attempt else Answer(bid, call.params["data"])
            respond = partial(self._on_decision, self._node, {"request": name, "attempt": attempt})
            self._run.handle(self._host, SendBid(respond, requester, message))

    def _on_decision(self, node, params, decision):
        self._notify(node, Notice("permit", params | {"valid_ms": decision.valid_ms}))


class RequestRun(NatSwarm):
    """The simulation of one seed, or of a script in the given `layout`."""

    def __init__(self, seed, layout=None, **changes):
        network = draw_network(Random(f"network {seed}"), metered=0.1)
        if layout is None:
            plan = quiet_plan(network.layout, network.profiles, faults_s=FAULTS_S)
            dialable = dict.fromkeys(network.undialable, False)
            super().__init__(seed, network.layout, plan, dialable=dialable, proxied=network.proxied)
        else:
            super().__init__(seed, layout, quiet_plan(layout, **changes))
        self.checks = CheckerWithoutStates(self.hosts)
        self.responders = {name: Responder(self, host) for name, host in self.hosts.items()}
        self.requests = {}
        self.failure_rate = self.loss_rate = 0.0

    def play(self):
        """Run random requests under random faults, and then one of each kind without."""
        super(NatSwarm, self).start()
        self.advance(5.0)
        self.failure_rate, self.loss_rate = 0.2, 0.05
        faults.repeat(self, 0.7, lambda _: self._request_at_random())
        faults.repeat(self, 1.5, lambda _: self._fail_at_random())
        self._run_until(FAULTS_S)
        self.failure_rate = self.loss_rate = 0.0
        self.clear_faults()
        self.advance(RETURN_S + 15.0)
        for name in self.hosts:
            self.replace_responder(name, is_old=False)
        self._check_progress(self.rng.choice(list(self.hosts.values())))
        self.check_verdicts()

    def request(self, host, selected, timeout_s):
        """Send a request to the named members, or a plain one. Return its record, and what interrupts it."""
        request = Request(b"%d" % len(self.requests), selected, self.now + timeout_s)
        self.requests[request.data] = request

        def respond(outcome):
            request.outcome, request.ended_s = outcome, self.now

        self._note_unserved()
        timeout_ms = round(1000 * timeout_s)
        if selected is None:
            self.handle(host, PublishRequest(respond, TOPIC, request.data, timeout_ms))
        else:
            members = tuple(self.hosts[name].keys.node_id for name in selected)
            self.handle(host, RequestMembers(respond, TOPIC, request.data, members, timeout_ms, len(members)))
        return request, lambda: self.handle(host, EndRequest(respond))

    def verdicts(self, request):
        return {self.by_id[result.node].name: result.verdict for result in request.outcome.results}

    def replace_responder(self, name, *, is_old, after_s=0.0):
        self.responders[name].exit()
        self.responders[name] = Responder(self, self.hosts[name], is_old=is_old)
        self._note_unserved()
        self.at(after_s, self.responders[name].connect)

    # Checks

    def on_start(self, host, data, asked_s):
        request = self.requests[data]
        is_in_time = self.now <= request.timeout_at_s and asked_s <= request.ended_s
        require(is_in_time, f"Q1: {host.name} starts {request} at {self.now:.3f}")
        require(host.name not in request.starts, f"Q2: {host.name} starts {request} twice")
        require(host.name in (request.selected or self.hosts), f"Q3: {host.name} starts {request}")
        request.starts.append(host.name)
        self.stats["starts"] += 1

    def on_finish(self, host, data):
        output = None if self.rng.random() < self.failure_rate else data + host.name.encode()
        self.requests[data].outputs[host.name] = output
        return output

    def check_verdicts(self):
        for request in self.requests.values():
            if isinstance(request.outcome, MemberResults):
                require(list(self.verdicts(request)) == request.selected, f"Q4: a member lacks in {request}")
                for result in request.outcome.results:
                    name = self.by_id[result.node].name
                    self.stats[result.verdict.value] += 1
                    require(self._is_true(request, name, result), f"Q4: {result} of {name} in {request}")

    def _is_true(self, request, name, result):
        has_run = name in request.starts
        return {
            Verdict.OK: request.outputs.get(name) == result.data,
            Verdict.FAILED: request.outputs.get(name, b"") is None,
            Verdict.NO_RESPONDER: not has_run and name in request.unserved,
            Verdict.TOO_OLD: not has_run and name in request.unserved,
            Verdict.NOT_DELIVERED: not has_run,
            Verdict.NO_ANSWER: True,
        }[result.verdict]

    def _check_progress(self, host):
        self.advance(0.1)
        near = [name for name, other in self.hosts.items() if other is host or self._has_path(host, other)]
        for selected in (near, None):
            request, _ = self.request(host, selected, 20.0)
            self.until(lambda request=request: request.outcome, 21.0, "Q5: a request does not end")
            count = len(request.outcome.results if selected else request.outcome.replies)
            is_whole = not selected or set(self.verdicts(request).values()) == {Verdict.OK}
            require(is_whole and count == len(selected or self.hosts), f"Q5: {request}")

    def _has_path(self, one, other):
        hubs = (hub for hub in self.hubs if self.can_link(one, hub) and self.can_link(other, hub))
        return self.can_link(one, other) or any(hubs)

    def _note_unserved(self):
        names = {name for name, it in self.responders.items() if it.is_old or not it.is_connected}
        for request in self.requests.values():
            if request.outcome is None:
                request.unserved |= names

    def _check_death(self, observer, subject):
        """Leave the failure detector to `RandomRun`, which knows what each fault allows."""

    # Faults

    def _request_at_random(self):
        host = faults.random_host(self)
        if host.node is not None and not host.is_paused:
            selected = self.rng.sample(list(self.hosts), self.rng.randint(1, len(self.hosts)))
            timeout_s = self.rng.choice((0.5, 3.0, 12.0))
            _, interrupt = self.request(host, self.rng.choice((selected, selected, None)), timeout_s)
            if self.rng.random() < 0.25:
                self.at(self.rng.choice((0.002, 0.01, 1.0)), interrupt)

    def _fail_at_random(self):
        host, for_s = faults.random_host(self), self.rng.choice((0.2, 2.0, 8.0))
        paths = [pair for other in self.hosts for pair in ((host.name, other), (other, host.name))]
        match self.rng.randrange(5):
            case 0 if host.node is not None:
                self.crash(host, power=self.rng.random() < 0.7)
                self.at(for_s, lambda: self.boot(host))
            case 1 if host.node is not None:
                self.pause(host)
                self.at(for_s, lambda: self.resume(host))
            case 2:
                self.block(*paths)
                self.at(for_s, lambda: self.unblock(*paths))
            case 3:
                self.responders[host.name].pause(for_s)
            case 4:
                self.replace_responder(host.name, is_old=self.rng.random() < 0.3, after_s=for_s)

    # Processes and network

    def boot(self, host, *seeds):
        if host.node is None:
            super().boot(host, *seeds)
            self._note_unserved()
            courier = host.node.components.courier
            for kind, receive in list(courier.receivers.items()):
                courier.receivers[kind] = partial(self._receive_or_lose, receive)
            self.at(0.1, lambda: self.responders[host.name].connect())

    def _receive_or_lose(self, receive, turn, node, message):
        if not self.is_lost(message):
            receive(turn, node, message)

    def is_lost(self, message):
        return self.rng.random() < self.loss_rate

    def _perform(self, host, effect):
        if isinstance(effect, NewEvents):
            self.responders[host.name].read_events()
        super()._perform(host, effect)
