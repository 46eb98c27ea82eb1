"""What the history of keys costs, against the same work without it."""

import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count, islice
from statistics import median
from threading import Event

from peernode.limits import JOURNAL_DELETE_DELAY_S

from ..coordinated import KEYSPACE
from .lab import VALUE, Case, Lab, Side, pairs, rest

WRITES = 100
PAGE_RECORDS = 500


def duration_ms(work: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    work()
    return (time.perf_counter() - began_s) * 1000


def overwrites(keyspace: str | None, lab: Lab) -> Iterator[Side]:
    """One client replaces the values of keys on three nodes."""
    client, numbers = lab.connect(lab.nodes[0]), count()

    def run(history: bool) -> float:
        keys = [f"setting/{next(numbers)}" for _ in range(WRITES)]
        client.put_many(((key, b"old") for key in keys), keyspace=keyspace)
        put = partial(client.put, value=VALUE, keyspace=keyspace, history=history)
        return median(duration_ms(partial(put, key)) for key in keys)

    yield Side("peernode", partial(run, True))
    yield Side("without history", partial(run, False))


def deletions(lab: Lab) -> Iterator[Side]:
    """`del --prefix`, each time on a new node, whose history has room."""

    def run(*options: str) -> float:
        single = lab.start_single(lab.case)
        single.client.put_many(pairs("bulk/", lab.keys))
        rest([single.node.pid])
        return duration_ms(partial(lab.peernode, single.node, "del", "--prefix", "bulk/", *options))

    yield Side("peernode", run)
    yield Side("without history", partial(run, "--no-history"))


def pages(lab: Lab) -> Iterator[Side]:
    """The first page of a listing."""

    def side(name: str, records: int) -> Side:
        single = lab.start_single(lab.case)
        single.client.put_many(pairs("bulk/", records))
        single.client.delete_prefix("bulk/", history=True)
        Event().wait(JOURNAL_DELETE_DELAY_S + 1)  # until the database has the records
        read = partial(duration_ms, lambda: list(islice(single.client.history("bulk/"), PAGE_RECORDS)))
        return Side(name, lambda: median(read() for _ in range(9)), prepare=partial(rest, [single.node.pid]))

    yield side("peernode", lab.keys)
    yield side("a tenth of the records", lab.keys // 10)


CASES = {
    "history-put": Case("ms", partial(overwrites, None), "1.5x at most"),
    "history-coordinated-put": Case("ms", partial(overwrites, KEYSPACE), "1.5x at most"),
    "history-delete-prefix": Case("ms", deletions, "1.5x at most"),
    "history-page": Case("ms", pages, "1x at most"),
}
