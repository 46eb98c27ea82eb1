"""Runs the operations named on stdin with redis-py, and prints the result of each. Argument: a cluster port."""

import sys

from redis.cluster import RedisCluster

KEYS = [f"key:{it}" for it in range(16)]
client = RedisCluster("127.0.0.1", int(sys.argv[1]))


def fill():
    return sum(client.set(key, 1) for key in KEYS)


def refresh():
    client.nodes_manager.initialize()
    return len(client.get_primaries())


def scan():
    keys = list(client.scan_iter())
    assert len(keys) == len(set(keys))
    return len(keys)


def count():
    return client.dbsize(target_nodes=RedisCluster.PRIMARIES)


def flush():
    assert client.flushall()
    return 0


for line in sys.stdin:
    print({it.__name__: it for it in (fill, refresh, scan, count, flush)}[line.split()[0]](), flush=True)
