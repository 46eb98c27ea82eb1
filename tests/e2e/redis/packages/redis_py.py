"""redis-py: cluster-wide locks, and a client-side cache that writes on other nodes invalidate."""

from redis import Redis
from redis.cache import CacheConfig
from redis.exceptions import LockNotOwnedError
from turns import DATABASE, FIRST, SECOND, await_kill, eventually

first = Redis(port=FIRST, db=DATABASE)
second = Redis(port=SECOND, db=DATABASE, protocol=3, cache_config=CacheConfig())

held, wanted = first.lock("lock:import", timeout=600), second.lock("lock:import", timeout=600)
assert held.acquire(blocking=False)
assert not wanted.acquire(blocking=False)
assert wanted.locked() and held.owned()
held.extend(5)
held.reacquire()
held.release()
assert wanted.acquire(blocking_timeout=10)
try:
    held.local.token = b"another client"
    held.release()
    raise AssertionError("released a lock that another one holds")
except LockNotOwnedError:
    pass

first.set("price", 1)
eventually(lambda: second.get("price") == b"1")
first.set("price", 2)
eventually(lambda: second.get("price") == b"2")
first.hset("user", mapping={"name": "Ada"})
eventually(lambda: second.hgetall("user") == {b"name": b"Ada"})

await_kill()
assert wanted.owned()
wanted.release()
assert second.get("price") == b"2"
with second.pipeline() as pipe:
    assert pipe.set("price", 3).get("price").execute() == [True, b"3"]
