"""Simulated clients. Each sends one request at a time to a random node, and retries with the same request id."""

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from msgspec.structs import replace

from peernode.protocol.commit.request_ids import seal
from peernode.protocol.commit.request_types import (
    InDoubt,
    KeyCheck,
    KeyWrite,
    ReadSnapshot,
    ReadTask,
    TxnCommitted,
    TxnConflicted,
    TxnTask,
    VersionedValue,
)
from peernode.protocol.core.turn import Turn
from peernode.protocol.errors import RequestError
from peernode.protocol.types import FullKey

from .peers import Peer
from .trace import response_text

if TYPE_CHECKING:
    from .model import Model

KEYS = (b"a", b"b", b"c", b"d", b"e", b"f")
TIMEOUT_S = 2.0
RESPONSE_TIMEOUT_S = 3.0
"""How long a client waits for a response before it assumes that the node has failed."""

Reply = Callable[[object], None]


class Workload:
    """The randomly chosen mix of client operations for one run.

    `hot_key_factor` is how much more often each key is used than the next one. `write_skew_share` is the fraction
    of writes that check one key and write another, so that two of them can invalidate each other's check.
    """

    def __init__(self, random: Random) -> None:
        self.clients = random.choice([2, 4, 6])
        self.keys = KEYS[: random.choice([1, 2, 3, 6])]
        self.hot_key_factor = random.choice([1.0, 1.0, 2.0, 5.0])
        self.read_share = random.choice([0.2, 0.35, 0.6])
        self.check_share = random.choice([0.2, 0.5, 0.9])
        self.write_skew_share = random.choice([0.0, 0.0, 0.5, 0.9])
        self.request_id_share = random.choice([0.0, 0.6, 1.0])
        self.think_time_s = 0.05 if self.write_skew_share else random.choice([0.1, 0.4])

    def pick_keys(self, random: Random, keyspaces: list[int]) -> list[FullKey]:
        """Return distinct keys in random order: usually few, and usually frequently used ones."""
        remaining = [(keyspace, key) for key in self.keys for keyspace in keyspaces]
        weights = [self.hot_key_factor ** -self.keys.index(key) for _, key in remaining]
        full_keys: list[FullKey] = []
        for _ in range(min(len(remaining), random.choice([1, 1, 2, 3, random.randint(1, len(remaining))]))):
            (index,) = random.choices(range(len(remaining)), weights)
            full_keys.append(remaining.pop(index))
            weights.pop(index)
        return full_keys

    def pick_hot_pair(self, random: Random, keyspaces: list[int]) -> list[FullKey]:
        """Return the two most used keys in random order, from two keyspaces if there are two."""
        full_keys = [(keyspace, key) for key in KEYS for keyspace in keyspaces]
        return random.sample(full_keys[:2], 2)


class Client:
    def __init__(self, model: Model, number: int, until_s: float) -> None:
        self._model, self._number, self._until_s = model, number, until_s
        self._workload = model.workload
        self._random = Random(f"client/{model.seed}/{number}")
        self._count = 0
        self._last_seen: dict[FullKey, VersionedValue] = {}
        self._last_commit: tuple[bytes, tuple[KeyWrite, ...]] | None = None

    def __str__(self) -> str:
        return f"c{self._number}"

    def next(self) -> None:
        if self._model.now > self._until_s:
            self._reuse_request_id()
            return
        self._count += 1
        keyspaces = sorted(self._model.voters)
        full_keys = self._workload.pick_keys(self._random, keyspaces)
        if self._random.random() < self._workload.read_share:
            self._read(tuple(full_keys))
        elif self._random.random() < self._workload.write_skew_share:
            checked, changed = self._workload.pick_hot_pair(self._random, keyspaces)
            self._write([self._check(checked)] if checked in self._last_seen else [], [changed])
        else:
            seen_keys = [full_key for full_key in full_keys if full_key in self._last_seen]
            checks = [
                self._check(full_key)
                for full_key in seen_keys
                if self._random.random() < self._workload.check_share
            ]
            self._write(checks, full_keys[: self._random.choice([1, 1, 2, 3, len(full_keys)])])

    def _schedule_next(self) -> None:
        self._model.after(self._random.uniform(0.01, self._workload.think_time_s), self.next)

    def _read(self, full_keys: tuple[FullKey, ...]) -> None:
        began_s, checks, was_faulty = self._model.now, self._model.checks, self._model.faults_on

        def reply(outcome: object) -> None:
            if isinstance(outcome, ReadSnapshot):
                checks.on_read(began_s, self._model.now, outcome.values)
                self._last_seen.update(outcome.values)
            checks.count(isinstance(outcome, ReadSnapshot), faults=was_faulty)
            self._schedule_next()

        self._submit(
            lambda peer, turn, ref: peer.commit.read(turn, ReadTask(ref, full_keys, TIMEOUT_S)), reply
        )

    def _write(self, checks: list[KeyCheck], changed: list[FullKey]) -> None:
        name = f"{self._number}.{self._count}".encode()
        changes = [KeyWrite(full_key, None if self._random.random() < 0.15 else name) for full_key in changed]
        request = name.rjust(16, b"-") if self._random.random() < self._workload.request_id_share else None
        self._attempt(tuple(checks), tuple(changes), request, self._model.now)

    def _check(self, full_key: FullKey) -> KeyCheck:
        """Return a precondition that the key is unchanged since this client last saw it."""
        observed = self._last_seen[full_key]
        if observed.value is None:
            return KeyCheck(full_key, "absent")
        if self._random.random() < 0.5:
            return KeyCheck(full_key, "version", timestamp=observed.timestamp)
        return KeyCheck(full_key, "value", value=observed.value)

    def _attempt(
        self,
        checks: tuple[KeyCheck, ...],
        changes: tuple[KeyWrite, ...],
        request: bytes | None,
        began_s: float,
        *,
        is_retry: bool = False,
    ) -> None:
        model, was_faulty = self._model, self._model.faults_on

        def reply(outcome: object) -> None:
            match outcome:
                case TxnCommitted():
                    model.checks.on_committed(began_s, model.now, outcome, request)
                    if request is not None:
                        self._last_commit = request, changes
                    self._last_seen.update(
                        {c.full_key: VersionedValue(outcome.timestamp, c.value) for c in changes}
                    )
                case TxnConflicted():
                    for (
                        full_key,
                        observed,
                    ) in outcome.current:  # separate reads: these values are not a snapshot
                        model.checks.on_read(began_s, model.now, {full_key: observed})
                    self._last_seen.update(dict(outcome.current))
                    model.checks.on_rejected(request)
                case InDoubt() | RequestError(code="unknown_outcome") | None if request is not None:
                    model.after(0.2, lambda: self._attempt(checks, changes, request, began_s, is_retry=True))
                    return
                case _:
                    assert isinstance(outcome, RequestError | InDoubt | None)
                    model.checks.count_error(outcome)
                    # After a retry, the first attempt may still commit.
                    if isinstance(outcome, RequestError) and not is_retry:
                        model.checks.on_rejected(request)
            model.checks.count(isinstance(outcome, TxnCommitted | TxnConflicted), faults=was_faulty)
            self._schedule_next()

        self._commit(checks, changes, request, reply)

    def _reuse_request_id(self) -> None:
        """Send the id and the keys of this client's last commit with other values, once."""
        if self._last_commit is not None:
            (request, changes), self._last_commit = self._last_commit, None
            others = tuple(KeyWrite(change.full_key, request) for change in changes)
            self._commit(
                (), others, request, lambda outcome: self._model.checks.on_id_reused(request, outcome)
            )

    def _commit(self, checks, changes, request, reply: Reply) -> None:
        def begin(peer: Peer, turn: Turn, ref: Reply) -> None:
            task = TxnTask(ref, checks, changes, TIMEOUT_S)
            peer.commit.begin(turn, replace(task, request_id=request and seal(request, task)))

        self._submit(begin, reply)

    def _submit(self, call: Callable[[Peer, Turn, Reply], None], reply: Reply) -> None:
        """Send a request to a random running node. Call `reply` once: with the response, or None on timeout."""
        up = [peer for peer in self._model.peers if peer.is_up]
        if not up:
            self._model.after(0.1, self.next)
            return
        peer, has_replied = self._random.choice(up), False

        def reply_once(outcome: object) -> None:
            nonlocal has_replied
            if not has_replied:
                has_replied = True
                self._model.trace(f"{self} hears from {peer}: {response_text(outcome)}")
                reply(outcome)

        self._model.after(RESPONSE_TIMEOUT_S, lambda: reply_once(None))
        peer.dispatch(lambda: peer.turn(lambda turn: call(peer, turn, reply_once)))
