"""Commands, and work on `Lab.keys` keys at once. Such a figure is the cost of one key."""

import json
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import count, islice

from .lab import ALL_CPU, Case, Lab, RedisPeer, Side, Single, etcdctl, pairs, repeated, rest

PREFIX = "bulk/"
PAGE_KEYS = 1000


def to_the_end(name: str, lab: Lab, pids: Sequence[int], work: Callable[[], object]) -> Side:
    """Return a side that includes what its servers do after they have responded."""

    def run() -> int:
        work()
        rest(pids)
        return lab.keys

    return Side(name, run, pids, partial(rest, pids))


def filled(lab: Lab) -> Single:
    single = lab.start_single(lab.case)
    single.client.put_many(pairs(PREFIX, lab.keys))
    return single


def fill_redis(peer: RedisPeer, items: Iterator[tuple[str, bytes]]) -> None:
    while page := dict(islice(items, PAGE_KEYS)):
        peer.client.mset(page)


def scans(lab: Lab) -> Iterator[Side]:
    def scan(peer: RedisPeer) -> int:
        keys = peer.client.scan_iter(PREFIX + "*", PAGE_KEYS)
        return sum(len(peer.client.mget(page)) for page in iter(lambda: list(islice(keys, PAGE_KEYS)), []))

    single = filled(lab)
    rest(pids := [single.node.pid])
    yield Side("peernode", lambda: len(list(single.client.scan(PREFIX))), pids)
    for peer in lab.redises:
        fill_redis(peer, pairs(PREFIX, lab.keys))
        lab.case.callback(peer.client.flushall)
        yield Side(peer.name, partial(scan, peer), [peer.process.pid])


def listings(ours: Sequence[str], theirs: Sequence[str], lab: Lab) -> Iterator[Side]:
    """A command that reads all keys. `{}` in its words stands for a file."""
    node, file = filled(lab).node, lab.directory()
    words = [word.format(file) for word in ours]
    yield to_the_end("peernode", lab, [node.pid], partial(lab.peernode, node, *words))
    if etcd := lab.single_etcd:
        lab.gateway(etcd.port).put_many(pairs(PREFIX, lab.keys))
        yield to_the_end(etcd.name, lab, etcd.pids, partial(etcdctl, etcd, *theirs))


def imports(lab: Lab) -> Iterator[Side]:
    """`kv import` of new keys, against `MSET` from redis-py."""
    node, file = lab.start_single(lab.case).node, lab.directory().with_suffix(".jsonl")
    batches = (pairs(f"import{number}/", lab.keys) for number in count())

    def write_file() -> None:
        file.write_text("".join(json.dumps({"key": k, "value": v.decode()}) + "\n" for k, v in next(batches)))

    command = partial(lab.peernode, node, "kv", "import", file)
    yield to_the_end("peernode", lab, [node.pid], command)._replace(prepare=write_file)
    for peer in lab.redises:
        lab.case.callback(peer.client.flushall)
        yield to_the_end(
            peer.name, lab, [peer.process.pid], lambda peer=peer: fill_redis(peer, next(batches))
        )


def deletions(lab: Lab) -> Iterator[Side]:
    def side(
        name: str, pids: Sequence[int], put_many: Callable[..., object], delete: Callable[..., None]
    ) -> Side:
        def fill() -> None:
            put_many(pairs(PREFIX, lab.keys))
            rest(pids)

        return to_the_end(name, lab, pids, partial(delete, "del", "--prefix", PREFIX))._replace(prepare=fill)

    single = lab.start_single(lab.case)
    yield side(
        "peernode",
        [single.node.pid],
        single.client.put_many,
        lambda *words: lab.peernode(single.node, *words, "--no-history"),
    )
    if etcd := lab.single_etcd:
        yield side(etcd.name, etcd.pids, lab.gateway(etcd.port).put_many, partial(etcdctl, etcd))


def command(ours: str, theirs: str, lab: Lab) -> Iterator[Side]:
    node = lab.single.node
    lab.single.client.put("key", "value")
    yield Side("peernode", repeated(2, lab.peernode, node, *ours.split()), [node.pid])
    if etcd := lab.single_etcd:
        etcdctl(etcd, "put", "key", "value")
        yield Side(etcd.name, repeated(2, etcdctl, etcd, *theirs.split()), etcd.pids)


ETCD_GET = ("get", "--prefix", PREFIX)
CASES = {
    "scan": Case(ALL_CPU, scans),
    "ls": Case(ALL_CPU, partial(listings, ("ls", PREFIX), (*ETCD_GET, "--keys-only"))),
    "export": Case(ALL_CPU, partial(listings, ("kv", "export", "{}.jsonl"), (*ETCD_GET, "-w", "json"))),
    "import": Case(ALL_CPU, imports),
    "delete-prefix": Case(ALL_CPU, deletions, "7x at most"),
    "cli-get": Case(ALL_CPU, partial(command, "get key", "get key")),
    "cli-set": Case(ALL_CPU, partial(command, "set key value", "put key value")),
    "cli-lock": Case(ALL_CPU, partial(command, "lock job -- true", "lock job true")),
}
