"""Chaos clients for last-write-wins keys: an acknowledged write must survive unless it is superseded.

Every client has private keys, each written through one node. Their write order is known, so the last write must
win. Shared keys are written through any node. Their order follows the cluster's clocks, which agree to within one
second.
"""

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from math import inf
from typing import NamedTuple

from peernode.client import Client, PeernodeError

from ..checkers.history import Outcome
from .workload import DEFINITE_ERRORS, Worker

KEYS = 4
OWN, SHARED = "own", "shared"
CLOCK_SKEW_NS = {OWN: 0, SHARED: 1_000_000_000}


class WriteRecord(NamedTuple):
    """One write through a node. A `value` of None is a delete. `is_copied` means it waited for a replica."""

    key: str
    value: str | None
    node: str
    is_copied: bool
    begin_ns: int
    end_ns: int
    outcome: Outcome


class DataLoss(NamedTuple):
    """An interval whose writes a node has lost from its disk, and which may not have been replicated."""

    node: str
    since_ns: int
    until_ns: int


class LwwWorker(Worker):
    """A chaos client that writes and deletes last-write-wins keys, and records the outcomes in `written`."""

    kind = "plain writes"

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)  # type: ignore[arg-type]
        self.written: list[WriteRecord] = []

    def do_one(self, client: Client, node: str) -> bool:
        index = self.random.randrange(KEYS)
        key = f"{OWN}/{self.number}/{node}/{index}" if self.random.random() < 0.7 else f"{SHARED}/{index}"
        value = None if self.random.random() < 0.2 else f"{self.number}.{self.count}"
        is_copied = value is not None and self.random.random() < 0.3
        begin_ns, outcome = time.monotonic_ns(), Outcome.UNKNOWN
        try:
            if value is None:
                is_written = client.delete(key)  # deleting a key that the node does not have writes nothing
            else:
                client.put(key, value, acks=1 if is_copied else None)
                is_written = True
            outcome = Outcome.OK if is_written else Outcome.FAIL
        except PeernodeError as error:
            outcome = Outcome.FAIL if error.code in DEFINITE_ERRORS else Outcome.UNKNOWN
            raise
        finally:
            end_ns = time.monotonic_ns()
            self.written.append(WriteRecord(key, value, node, is_copied, begin_ns, end_ns, outcome))
        return True


def excuse_lost_writes(written: Iterable[WriteRecord], losses: Iterable[DataLoss]) -> list[WriteRecord]:
    """Return the writes, changing the outcome to unknown for those that only a lost disk may have had."""
    all_losses = list(losses)
    return [
        write._replace(outcome=Outcome.UNKNOWN)
        if write.outcome is Outcome.OK
        and not write.is_copied
        and any(is_affected_by(write, loss) for loss in all_losses)
        else write
        for write in written
    ]


def is_affected_by(write: WriteRecord, loss: DataLoss) -> bool:
    return write.node == loss.node and loss.since_ns <= write.end_ns <= loss.until_ns


def check_latest(written: Iterable[WriteRecord], values: Mapping[str, str]) -> Iterator[str]:
    """Yield a violation for each of a node's final values that contradicts the write history."""
    by_key: dict[str, list[WriteRecord]] = defaultdict(list)
    for write in written:
        by_key[write.key].append(write)
    for key in values.keys() - by_key.keys():
        yield f"{key} was never written, and holds {values[key]}"
    for key, writes in sorted(by_key.items()):
        yield from check_key(key, writes, values.get(key), CLOCK_SKEW_NS[key.partition("/")[0]])


def check_key(key: str, writes: list[WriteRecord], value: str | None, slack_ns: int) -> Iterator[str]:
    """Yield a violation if a key's final value was never written, or an acknowledged write is certainly later."""
    sources = [write for write in writes if write.value == value and write.outcome is not Outcome.FAIL]
    if value is None:
        sources.append(WriteRecord(key, None, "", False, 0, 0, Outcome.OK))  # the initial absence of the key
    if not sources:
        yield f"{key} holds {value}, which no client wrote, or which was refused"
        return
    ended_ns = max(inf if write.outcome is Outcome.UNKNOWN else write.end_ns for write in sources)
    for write in writes:
        if write.outcome is Outcome.OK and write.value != value and write.begin_ns > ended_ns + slack_ns:
            yield f"{key} holds {value}, and not what was acknowledged later: {write}"
            return
