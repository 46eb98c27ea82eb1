"""Scripted races between a backup and transactions, which random runs rarely meet. They are judged by B1."""

from collections.abc import Callable
from functools import partial
from heapq import heappop

from peernode.protocol.commit.messages import (
    Report,
    ReportRequest,
    Step,
    Steps,
    TxnOutcome,
)
from peernode.protocol.commit.request_types import KeyWrite, TxnCommitted, TxnTask
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE
from peernode.protocol.keyspaces.epochs import NextVoters, encode, epoch_key
from peernode.protocol.keyspaces.voter_identity import FIRST_EPOCH

from .backups import take_backup
from .checks import InvariantChecker
from .model import Model
from .peers import Peer

KEYSPACE = 1


class Script(Model):
    """Three nodes without faults or clients, of which the first `voter_count` vote. The last one takes a backup.

    Entries are replicated only by `sync` and `leak`. Steps that match `delays` wait for `deliver`.
    """

    def __init__(self, voter_count: int = 1) -> None:
        super().__init__(0)
        self._events.clear()
        self.faults_on, self.full_disk_probability = False, 0.0
        self.faults.on_crash_point = lambda *_: None
        self.peers = [Peer(self, index) for index in range(3)]
        self.voter, self.other, self.reader = self.peers
        self.voters = {KEYSPACE: tuple(peer.id for peer in self.peers[:voter_count])}
        self.first_voters = {KEYSPACE: tuple(peer.voter for peer in self.peers[:voter_count])}
        self.reports: list[Report] = []
        """All reports that were sent to another node."""
        self.checks = InvariantChecker(self.first_voters)
        self.delays: Callable[[Step], bool] = lambda _: False
        self._delayed: list[tuple[Step, Callable[[], None]]] = []
        self._results: list[bool] = []
        self._send, self.network.send = self.network.send, self._send_or_delay
        self.network.broadcast, self.network.duplication = lambda *_: None, 0.0
        self.network._delay = lambda: 0.001  # so that steps arrive in order
        for peer in self.peers:
            peer.sync_s = 0.0
            self.boot(peer)

    def _send_or_delay(self, sender: Peer, to: Peer, steps: Steps) -> None:
        self.last_sender = sender
        for step in steps.steps:
            if isinstance(step, Report):
                self.reports.append(step)
            if isinstance(step, ReportRequest):
                self.last_request = step
            send = partial(self._send, sender, to, Steps([step]))
            if self.delays(step):
                self._delayed.append((step, send))
            else:
                send()

    def boot(self, peer: Peer) -> None:
        peer.boot()
        peer.alive_peers = {0, 1, 2}

    def wait(self, duration_s: float = 0.1) -> None:
        until_s = self.now + duration_s
        while self._events and self._events[0][0] <= until_s:
            self.now, _, call = heappop(self._events)
            call()
        self.now = until_s

    def deliver(self, kind: type = object) -> None:
        delayed, self._delayed = self._delayed, []
        for step, send in delayed:
            if isinstance(step, kind):
                send()
            else:
                self._delayed.append((step, send))
        self.wait()

    def commit(self, peer: Peer, *changes: KeyWrite, reconfigures: tuple[int, int] | None = None) -> None:
        def reply(outcome: object) -> None:
            assert isinstance(outcome, TxnCommitted), outcome
            self.checks.on_committed(began_s, self.now, outcome, None)

        began_s = self.now
        peer.turn(lambda turn: peer.commit.begin(turn, TxnTask(reply, (), changes, 5.0, None, reconfigures)))
        self.wait()

    def write_pair(self, peer: Peer, value: bytes = b"1") -> None:
        self.commit(peer, KeyWrite((KEYSPACE, b"a"), value), KeyWrite((KEYSPACE, b"b"), value))

    def sync(self, source: Peer, target: Peer) -> None:
        target.merge(list(source.disk.entries.values()), dict(source.disk.heads))
        self.wait()

    def leak(self, source: Peer, target: Peer, *keys: bytes) -> None:
        """Deliver some entries, as an interrupted sync does."""
        target.merge([source.disk.entries[KEYSPACE, key] for key in keys], {})
        self.wait()

    def back_up(self) -> None:
        """Start a backup that does not hold the voter, which is like one whose hold has ended."""
        self.reader.turn(lambda turn: take_backup(self.reader, turn, self._results.append, may_hold=False))
        self.wait()

    def finish(self, backups: int = 1) -> None:
        self.delays = lambda _: False
        self.deliver()
        for _ in range(5):
            self.wait(1.0)
            for source in self.peers:
                for target in self.peers:
                    self.sync(source, target)
        self.wait(60.0)
        self.checks.check_final_state(self.peers)
        assert self._results == [True] * backups, "B2: the backup has left out the keyspace"


def is_report_of(step: Step, *numbers: int) -> bool:
    """Return whether a step is a report for one of these rounds of the backup's first attempt."""
    return isinstance(step, Report) and step.round_id[1] in numbers


def half_a_commit_before_the_pin() -> Script:
    script = Script()
    script.delays = lambda step: is_report_of(step, 2)
    script.back_up()
    script.write_pair(script.voter)
    script.leak(script.voter, script.reader, b"a")
    return script


def commit_before_the_pin() -> None:
    """The voter commits after its report, and half of that reaches the node before the report does."""
    half_a_commit_before_the_pin().finish()


def restart_before_the_pin() -> None:
    """The voter also restarts, which resets its count of votes to the reported one."""
    script = half_a_commit_before_the_pin()
    script.voter.crash()
    script.boot(script.voter)
    script.finish()


def lost_confirmation() -> None:
    """The voter's response to the third round comes too late."""
    script = half_a_commit_before_the_pin()
    script.delays = lambda step: is_report_of(step, 3)
    script.deliver()
    script.wait(1.5)
    script.finish()


def voters_are_replaced() -> None:
    """The backup begins on a node that does not know the new voter, who has committed since."""
    script = Script()
    successor = KeyWrite(
        (SYSTEM_KEYSPACE, epoch_key(KEYSPACE, FIRST_EPOCH + 1)), encode(NextVoters((script.other.voter,)))
    )
    script.commit(script.voter, successor, reconfigures=(KEYSPACE, FIRST_EPOCH))
    script.sync(script.voter, script.other)
    script.wait(1.0)
    script.write_pair(script.other)
    script.back_up()
    script.sync(script.voter, script.reader)
    script.finish()


def reported_values_are_lost() -> None:
    """The node fails to store the values of a report, while it waits for the entries of the report's heads."""
    script = Script()
    script.delays = lambda step: is_report_of(step, 1)
    script.back_up()
    script.commit(script.voter, KeyWrite((KEYSPACE, b"c"), b"covered"))
    covered, heads = list(script.voter.disk.entries.values()), dict(script.voter.disk.heads)
    script.delays = lambda step: is_report_of(step, 1) or isinstance(step, TxnOutcome)
    script.write_pair(script.other)
    script.leak(script.other, script.voter, b"a", b"b")
    script.leak(script.other, script.reader, b"a")
    script.delays = lambda step: is_report_of(step, 2)
    script.deliver()
    script.full_disk_probability = 1.0
    script.deliver()
    script.full_disk_probability = 0.0
    script.reader.merge(covered, heads)
    script.finish()


def outcome_is_lost() -> None:
    """A request waits for one transaction, while the voter fails to store the outcome of another."""
    script = Script()
    script.delays = lambda step: is_report_of(step, 1)
    script.back_up()
    script.delays = lambda step: isinstance(step, TxnOutcome | ReportRequest)
    script.deliver()
    script.write_pair(script.other)
    script.commit(script.other, KeyWrite((KEYSPACE, b"c"), b"awaited"))
    script.leak(script.other, script.reader, b"a")
    voter, commit = script.voter, script.voter.commit
    pair, awaited = (record.header for record in commit.voter.records.in_doubt())
    script.full_disk_probability = 1.0
    voter.turn(lambda turn: commit.voter.learn(turn, pair, True))
    voter.turn(lambda turn: commit.receive(turn, script.reader.id, Steps([script.last_request])))
    script.wait(0.01)
    script.full_disk_probability = 0.0
    voter.turn(lambda turn: commit.voter.learn(turn, awaited, True))
    script.wait(0.01)
    script.sync(voter, script.reader)
    script.finish()


def reported_entries_are_lost() -> None:
    """The voter fails to store a commit that its report would cover, and a later entry passes those numbers."""
    script = Script()
    script.delays = lambda step: is_report_of(step, 1)
    script.back_up()
    script.delays = lambda step: isinstance(step, TxnOutcome)
    script.write_pair(script.other)
    script.leak(script.other, script.reader, b"a")
    script.delays = lambda step: isinstance(step, TxnOutcome) or is_report_of(step, 3)
    script.deliver(Report)
    voter, commit = script.voter, script.voter.commit
    (pair,) = (record.header for record in commit.voter.records.in_doubt())
    script.full_disk_probability = 1.0
    voter.turn(lambda turn: commit.voter.learn(turn, pair, True))
    script.wait(0.01)
    script.full_disk_probability = 0.0
    voter.turn(lambda turn: voter.record(turn, (KEYSPACE, b"a"), b"1", pair.timestamp))
    script.wait(0.01)
    script.sync(voter, script.reader)
    script.finish()


def reports_reach_a_later_run() -> None:
    """The node restarts after a backup, and receives the old reports again during its next one."""
    script = Script()
    script.back_up()
    old_reports, reader = list(script.reports), script.reader
    reader.crash()
    script.boot(reader)
    script.write_pair(script.voter)
    script.leak(script.voter, reader, b"a")
    script.delays = lambda step: isinstance(step, Report)
    script.back_up()
    for report in old_reports:
        reader.turn(partial(reader.commit.receive, sender=script.voter.id, steps=Steps([report])))
    script.finish(backups=2)


def another_majority_confirms() -> None:
    """Two of three voters commit after their reports. The one whose report came too late answers the third round."""
    script = Script(voter_count=3)
    script.delays = lambda step: is_report_of(step, 2)
    script.back_up()
    script.voter.alive_peers.remove(script.reader.index)
    script.write_pair(script.voter)
    script.leak(script.voter, script.reader, b"a")
    script.delays = lambda step: is_report_of(step, 3) and script.last_sender is script.voter
    script.deliver()
    script.finish()


SCRIPTS = (
    commit_before_the_pin,
    restart_before_the_pin,
    lost_confirmation,
    voters_are_replaced,
    reported_values_are_lost,
    outcome_is_lost,
    reported_entries_are_lost,
    reports_reach_a_later_run,
    another_majority_confirms,
)
