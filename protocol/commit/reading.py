"""Linearizable reads: the newest version that a majority of the voters holds.

A voter answers for a key once no transaction in doubt writes to it. A commit has a majority of YES votes, so of any
majority that answers at least one has applied it, or holds its lock and does not answer yet. What is read therefore
includes every commit that anybody was told of before the read began, and nothing has to be written back: a value
that one voter has applied was decided, and any later majority finds it, or its lock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import TYPE_CHECKING

import msgspec

from ..config import Config
from ..effects import Reply
from ..errors import Refused
from ..limits import SCAN_BYTES_MAX
from ..turn import Turn
from ..types import NodeId, Slot
from .messages import Read, Values
from .ports import Electorate, Timers
from .post import Post
from .task import Found, ReadTask, Snapshot
from .transaction import Shard, majority

if TYPE_CHECKING:
    from random import Random


class Answer(msgspec.Struct, frozen=True):
    """What a majority of the voters holds. `repeated`: one of them knows a transaction with the reader's request."""

    found: dict[Slot, Found]
    repeated: bool = False
    is_too_large: bool = False
    """The read was given up because its values exceed its `bytes_max`, so `found` is incomplete."""


Done = Callable[[Turn, Answer | None], None]

NO_MAJORITY = Refused(
    "unavailable",
    "no majority of the voters of the keyspace answered in time",
    "peernode health names them, and what to do",
    retryable=True,
)
SNAPSHOT_TOO_LARGE = Refused(
    "too_large",
    f"the snapshot has more than {SCAN_BYTES_MAX} bytes, which is the limit",
    "ask for fewer keys",
)
NO_STANDSTILL = Refused(
    "timeout",
    "no two reads in a row found the same in these keys",
    "ask for fewer keys at a time",
    retryable=True,
)


class Question:
    """The part of a read that one shard's voters have to answer."""

    def __init__(self, read: Read, voters: tuple[NodeId, ...], reading: Reading) -> None:
        self.read, self.voters, self.reading = read, voters, reading
        self.answers: dict[NodeId, Values] = {}


class Reading:
    """A read that is not complete. `open` are the questions without an answer, `found` the values so far."""

    def __init__(self, until_s: float, request: bytes | None, done: Done, bytes_max: float) -> None:
        self.until_s, self.request, self.done = until_s, request, done
        self.bytes_left = bytes_max
        self.repeated = False
        self.open: set[int] = set()
        self.found: dict[Slot, Found] = {}


class Reads:
    """The reads that this node has asked voters for."""

    def __init__(
        self, config: Config, electorate: Electorate, post: Post, timers: Timers, random: Random
    ) -> None:
        self._config, self._electorate, self._post, self._timers = config, electorate, post, timers
        self._random = random
        self._number = self._random.getrandbits(62)
        """The number of the last question. It begins at random, as a voter may still answer questions of an
        earlier run."""
        self._questions: dict[int, Question] = {}

    def __len__(self) -> int:
        return len(self._questions)

    def snapshot(self, turn: Turn, task: ReadTask) -> None:
        """Read the newest committed values, and answer the client.

        Several keys are read again until two reads in a row find the same: then that is how they were at one moment.
        """
        self._read_again(turn, task, turn.now.mono_s + task.timeout_s, None)

    def ask(
        self,
        turn: Turn,
        slots: Iterable[Slot],
        until_s: float,
        done: Done,
        request: bytes | None = None,
        bytes_max: float = inf,
    ) -> None:
        """Read these keys. `done` is called once; with None if no majority answered until `until_s`."""
        wanted: dict[Shard, list[bytes]] = {}
        for keyspace, key in slots:
            wanted.setdefault((keyspace, self._electorate.epoch(keyspace)), []).append(key)
        reading = Reading(until_s, request, done, bytes_max)
        for shard, keys in wanted.items():
            self._open(turn, shard, keys, reading)

    def on_values(self, turn: Turn, sender: NodeId, step: Values) -> None:
        question = self._questions.get(step.number)
        if question is None or sender not in question.voters or not step.values:
            return
        question.answers[sender] = step
        if len(question.answers) >= majority(len(question.voters)):
            self._close(turn, question)

    def _read_again(self, turn: Turn, task: ReadTask, until_s: float, last: dict[Slot, Found] | None) -> None:
        """`last` is what the read before has found; None: this is the first."""

        def done(turn: Turn, answer: Answer | None) -> None:
            if answer is None:
                turn.do(Reply(task.ref, NO_MAJORITY if last is None else NO_STANDSTILL))
            elif answer.is_too_large:
                turn.do(Reply(task.ref, SNAPSHOT_TOO_LARGE))
            elif len(task.slots) == 1 or answer.found == last:
                turn.do(Reply(task.ref, Snapshot(answer.found)))
            else:
                self._read_again(turn, task, until_s, answer.found)

        self.ask(turn, task.slots, until_s, done, bytes_max=SCAN_BYTES_MAX)

    def _open(self, turn: Turn, shard: Shard, keys: list[bytes], reading: Reading) -> None:
        self._number += 1
        read = Read(self._number, shard, keys, reading.request)
        question = Question(read, self._electorate.voters(shard), reading)
        self._questions[self._number] = question
        reading.open.add(self._number)
        self._send(turn, question)

    def _send(self, turn: Turn, question: Question) -> None:
        """Ask all voters that have not answered, and again after a while, until it is too late."""
        reading, number = question.reading, question.read.number
        if number not in self._questions:
            return
        if turn.now.mono_s >= reading.until_s:
            self._give_up(turn, reading)
            return
        epoch = self._electorate.epoch(question.read.shard[0])
        if (
            epoch != question.read.shard[1]
        ):  # others vote by now, and those that were asked do not answer any more
            self._begin_anew(turn, question, epoch)
            return
        for voter in question.voters:
            if voter not in question.answers:
                self._post.send(voter, question.read)
        delay_s = min(self._config.read_again_s, reading.until_s - turn.now.mono_s)
        self._timers.after(turn.now, delay_s, lambda turn: self._send(turn, question), coarse=True)

    def _begin_anew(self, turn: Turn, question: Question, epoch: int) -> None:
        read, reading = question.read, question.reading
        del self._questions[read.number]
        reading.open.discard(read.number)
        self._open(turn, (read.shard[0], epoch), read.keys, reading)

    def _give_up(self, turn: Turn, reading: Reading, answer: Answer | None = None) -> None:
        for number in reading.open:
            self._questions.pop(number, None)
        reading.done(turn, answer)

    def _close(self, turn: Turn, question: Question) -> None:
        read, reading = question.read, question.reading
        del self._questions[read.number]
        reading.open.discard(read.number)
        answers = list(question.answers.values())
        reading.repeated = reading.repeated or any(answer.repeated for answer in answers)
        answered = min(len(answer.values) for answer in answers)
        for place, key in enumerate(read.keys[:answered]):
            stamp, value = max((answer.values[place] for answer in answers), key=lambda found: found[0])
            reading.found[read.shard[0], key] = Found(stamp, value)
            reading.bytes_left -= len(value or b"")
        if reading.bytes_left < 0:
            self._give_up(turn, reading, Answer(reading.found, is_too_large=True))
            return
        if 0 < answered < len(read.keys):
            self._open(turn, read.shard, read.keys[answered:], reading)
        if not reading.open:
            reading.done(turn, Answer(reading.found, reading.repeated))
