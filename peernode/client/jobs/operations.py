"""The methods of a queue for producers and operators, which the blocking and the async queue share."""

from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Any, NamedTuple, TypedDict

from ..calls.decorator import ClientSteps, Steps
from ..calls.requests import Bytes, Duration, seconds, to_bytes
from ..errors import Conflict, PeernodeError
from ..transaction import TransactionBuffer
from .layout import (
    DATA,
    DATA_BYTES_MAX,
    DELAY_S_MAX,
    DELAYED,
    FAILED,
    FORGET,
    ONCE,
    ONCE_BYTES_MAX,
    READY,
    WAITING,
    WORKERS,
    Entry,
    WorkerRecord,
    decode,
    id_in,
    new_id,
    time_in,
    timed_key,
)
from .store import Page, QueueStore, Row, require

BATCH_JOBS = 400
"""The jobs of one commit of `put_many`. Each can have two keys."""
PURGE_ROWS = 200
BATCH_BYTES = 128 << 10
"""The data at which `put_many` commits. With one more job of the largest size, it still fits into a transaction."""


class Counts(TypedDict):
    """The numbers of a queue's jobs. `waiting` includes delayed jobs, and `running` all that workers have claimed."""

    waiting: int
    running: int
    failed: int


class FailedJob(NamedTuple):
    """A job that has had all its tries, and its last error. `data` is None if it has more than 1,500 bytes."""

    id: str
    tries: int
    error: str
    data: bytes | None


class Operations:
    """The base class of `Queue` and `AsyncQueue`. `run` executes steps with the queue's client."""

    def __init__(self, store: QueueStore, run: Callable[[Steps[Any]], Any]) -> None:
        self._store, self._run = store, run
        self._is_stopped = False

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._store.prefix[:-1]!r} in {self._store.keyspace!r}>"

    @ClientSteps
    def put(
        self,
        data: Bytes,
        *,
        delay: Duration = 0,
        once: Bytes | None = None,
        remember: Duration = 86400,
        transaction: TransactionBuffer | None = None,
    ) -> Steps[str | None]:
        """Enqueue a job of up to 255 KiB, and return its id.

        delay: the time before the job may start.
        once: a name. If a job has had that name within `remember`, nothing is enqueued, and the result is None.
        transaction: enqueue the job exactly if this transaction commits.

        A call that raises `PeernodeError` may have enqueued the job. To repeat it safely, use `once`.
        """
        data, delay_s = checked_data(data), checked_delay_s(delay)
        name = None if once is None else to_bytes(once)
        is_valid = name is None or (isinstance(name, bytes) and 0 < len(name) <= ONCE_BYTES_MAX)
        require(is_valid, f"`once` must be text of 1 to {ONCE_BYTES_MAX} bytes")
        require(0 <= seconds(remember) <= DELAY_S_MAX, "`remember` must be between zero and ten years")

        def add(transaction: TransactionBuffer) -> Steps[str | None]:
            if name is None or (yield from self._use_name(transaction, name, seconds(remember))):
                return self._add(transaction, data, delay_s)
            return None

        yield from self._store.prepare(creates=True)
        return (yield from self._transact(add) if transaction is None else add(transaction))

    def _use_name(self, transaction: TransactionBuffer, name: bytes, remember_s: float) -> Steps[bool]:
        """Mark a name as used, and return False if it is used already."""
        store = self._store
        timer = yield from store.read(transaction, ONCE + name)
        if timer is not None and store.now_us() < (time_in(timer) or 0):
            return False
        timer = timed_key(FORGET, store.now_us(remember_s), new_id())
        store.write(transaction, ONCE + name, timer)
        store.write(transaction, timer, name)
        return True

    def _add(self, transaction: TransactionBuffer, data: bytes, delay_s: float) -> str:
        job_id = new_id()
        self._store.schedule(transaction, job_id, self._store.new_entry(transaction, job_id, data), delay_s)
        return job_id.decode()

    @ClientSteps
    def put_many(self, items: Iterable[Bytes], *, delay: Duration = 0) -> Steps[list[str]]:
        """Enqueue jobs in batches, and return their ids. If the call raises, some may have been enqueued."""
        require(not isinstance(items, str | bytes), "`put_many` takes a list of jobs; use `put` for one")
        delay_s, node = checked_delay_s(delay), self._store.node
        job_ids: list[str] = []

        def add(batch: list[bytes], transaction: TransactionBuffer) -> list[str]:
            return [self._add(transaction, data, delay_s) for data in batch]

        for batch in batches(map(checked_data, items)):
            yield from self._store.prepare(creates=True)
            job_ids += yield node.transact(self._store.keyspace, partial(add, batch), wait=node.timeout_s)
        return job_ids

    @ClientSteps
    def counts(self, *, limit: float = inf) -> Steps[Counts]:
        """Return the numbers of `waiting`, `running` and `failed` jobs on this node's replica.

        That reads all jobs. With `limit`, each count stops soon after it has reached that number.
        """
        yield from self._store.prepare()
        return Counts(
            waiting=(yield from self._count(WAITING, len, limit)),
            running=(yield from self._count(WORKERS, held_count, limit)),
            failed=(yield from self._count(FAILED, len, limit)),
        )

    def _count(self, prefix: bytes, jobs_in: Callable[[list[Row]], int], limit: float) -> Steps[int]:
        total = 0

        def add(rows: list[Row]) -> bool:
            nonlocal total
            total += jobs_in(rows)
            return total >= limit

        yield from self._store.visit(prefix, add)
        return total

    @ClientSteps
    def oldest_s(self) -> Steps[float | None]:
        """Return for how many seconds the oldest waiting job has been ready to start, or None if none is."""
        yield from self._store.prepare()
        ready = yield from self._store.page(READY, 1)
        delayed = yield from self._store.page(DELAYED, 1)
        now_us = self._store.now_us()
        times_us = [min(time_in(row.key) or now_us, now_us) for row in ready.rows]
        times_us += [due_us for row in delayed.rows if (due_us := time_in(row.key) or now_us) <= now_us]
        return (now_us - min(times_us)) / 1e6 if times_us else None

    @ClientSteps
    def failed(self, *, limit: int | None = None) -> Steps[list[FailedJob]]:
        """Return the jobs that have had all their tries, or the first `limit`. They stay until `retry` or `purge`."""
        require(limit is None or limit > 0, "`limit` must be positive")
        yield from self._store.prepare()
        jobs: list[FailedJob] = []

        def add(rows: list[Row]) -> bool:
            jobs.extend(map(failed_job, rows))
            return limit is not None and len(jobs) >= limit

        yield from self._store.visit(FAILED, add)
        return jobs[:limit]

    @ClientSteps
    def retry(self, id: str) -> Steps[bool]:
        """Enqueue a failed job again, with all its tries. Return False if the failed list has no such job."""
        store, key = self._store, FAILED + id.encode(errors="replace")

        def move(transaction: TransactionBuffer) -> Steps[bool]:
            if (value := (yield from store.read(transaction, key))) is None:
                return False
            entry = decode(value, Entry) or Entry(None)
            store.delete(transaction, key)
            store.schedule(transaction, id_in(key), Entry(entry.data), 0)
            return True

        yield from store.prepare()
        return (yield from self._transact(move))

    @ClientSteps
    def purge(self, *, only_failed: bool = False) -> Steps[int]:
        """Delete the waiting and the failed jobs, and return their number. The names of `once` are forgotten too."""
        yield from self._store.prepare()
        yield from self._store.get(FAILED)  # a node that is cut off must not report that there was nothing
        count = yield from self._delete_all(FAILED)
        if not only_failed:
            count += yield from self._delete_all(WAITING)
            yield from self._delete_all(FORGET)
            yield from self._delete_all(ONCE)
        return count

    def _delete_all(self, prefix: bytes) -> Steps[int]:
        """Delete the rows under a prefix, with the data of their jobs, and return their number."""
        page, count = Page([], b""), 0
        while page.next is not None:
            page = yield from self._store.page(prefix, PURGE_ROWS, page.next or None)
            count += yield from self._delete(page.rows, are_jobs=prefix in (WAITING, FAILED))
        return count

    def _delete(self, rows: list[Row], *, are_jobs: bool) -> Steps[int]:
        """Delete those of some rows that no worker has taken meanwhile, and return their number."""
        store = self._store
        transaction = store.node.transaction(store.keyspace)
        for row in rows:
            store.remove(transaction, row)
            if are_jobs and (decode(row.value, Entry) or Entry(None)).data is None:
                store.delete(transaction, DATA + id_in(row.key))
        try:
            yield transaction.commit()
        except Conflict as conflict:
            if not (gone := set(store.find_gone(conflict, rows))):
                raise
            return (yield from self._delete([row for row in rows if row not in gone], are_jobs=are_jobs))
        return len(rows)

    def _transact[T](self, work: Callable[[TransactionBuffer], Steps[T]]) -> Steps[T]:
        node = self._store.node
        result: T = yield node.transact(
            self._store.keyspace, lambda transaction: self._run(work(transaction)), wait=node.timeout_s
        )
        return result


def checked_data(data: object) -> bytes:
    if not isinstance(data, str | bytes | bytearray | memoryview):
        text = f"a job's data must be text or bytes, not {type(data).__name__}"
        raise PeernodeError(text, code="invalid", hint="convert it, for example with json.dumps")
    encoded = data.encode() if isinstance(data, str) else bytes(data)
    if len(encoded) > DATA_BYTES_MAX:
        text = f"the job has {len(encoded)} bytes, and the limit is {DATA_BYTES_MAX}"
        raise PeernodeError(text, code="too_large", hint="store the data elsewhere, and enqueue its name")
    return encoded


def checked_delay_s(delay: Duration) -> float:
    require(-inf < seconds(delay) <= DELAY_S_MAX, "`delay` must be a duration of at most ten years")
    return seconds(delay)


def batches(items: Iterable[bytes]) -> Iterable[list[bytes]]:
    batch, size = list[bytes](), 0
    for data in items:
        batch.append(data)
        size += len(data)
        if len(batch) == BATCH_JOBS or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def held_count(rows: list[Row]) -> int:
    return sum(len(record.jobs) for row in rows if (record := decode(row.value, WorkerRecord)))


def failed_job(row: Row) -> FailedJob:
    entry = decode(row.value, Entry) or Entry(None, error="its entry is malformed")
    return FailedJob(
        row.key.removeprefix(FAILED).decode(errors="replace"), entry.tries, entry.error, entry.data
    )
