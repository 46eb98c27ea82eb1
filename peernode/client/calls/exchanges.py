"""Client methods that take several requests: those with pages, and those that wait for a lock."""

from abc import ABC, abstractmethod
from typing import Any

from ...responses import Recovery, ServiceInstance
from ...system.boot_clock import boot_time_s
from ..answers import Erasure
from ..errors import Conflict, PeernodeError
from ..lock_timing import Lease, LockWait, extend_lease, renewal_error
from . import requests
from .decorator import ClientSteps, Steps
from .requests import Bytes, Duration, RpcRequest, seconds


class Exchanges(ABC):
    """The methods that `Client` and `AsyncClient` inherit. For the latter, the first two below are awaitable."""

    timeout_s: float

    @abstractmethod
    def _result_of(self, request: RpcRequest[Any]) -> object: ...

    @abstractmethod
    def _sleep(self, duration_s: float) -> object: ...

    @abstractmethod
    def _outlives_daemon(self) -> bool: ...

    @ClientSteps
    def delete_prefix(
        self,
        prefix: Bytes,
        *,
        keyspace: str | None = None,
        all: bool = False,
        after: str | None = None,
        history: bool = False,
    ) -> Steps[int]:
        """Delete the keys that start with `prefix`, and return their number.

        They are those that `scan` lists, and are deleted a page at a time. After an error, repeat the call. An empty
        prefix needs `all`. With `history`, nothing is deleted if the history could not keep it all.
        """
        params = requests.key_range(prefix, keyspace, after, is_prefix=True) | {
            "all": all,
            "history": history,
        }
        pages = yield from self._all_pages("kv.delete_prefix", params)
        return sum(page["deleted"] for page in pages)

    @ClientSteps
    def recover(
        self,
        key: Bytes,
        *,
        prefix: bool = False,
        before: requests.Moment | None = None,
        until: requests.Moment | None = None,
        overwrite: bool = False,
        dry_run: bool = False,
        keyspace: str | None = None,
        after: str | None = None,
    ) -> Steps[Recovery]:
        """Bring back the last replaced value of `key`, or its value `before` a time.

        With `prefix`, do so for all keys that start with `key`. The options are those of `peernode kv recover`. Check
        `failed` in the result for the keys that could not be brought back.
        """
        params = requests.key_range(key, keyspace, after, is_prefix=prefix)
        params |= {"before_ms": requests.unix_ms(before), "until_ms": requests.unix_ms(until)}
        params |= {"overwrite": overwrite, "dry_run": dry_run}
        return requests.merged_recovery((yield from self._all_pages("kv.recover", params)))

    @ClientSteps
    def erase(
        self, key: Bytes, *, prefix: bool = False, keyspace: str | None = None, after: str | None = None
    ) -> Steps[Erasure]:
        """Erase the earlier values of `key` or, with `prefix`, of all keys that start with it. The keys stay."""
        params = requests.key_range(key, keyspace, after, is_prefix=prefix)
        pages = yield from self._all_pages("kv.erase", params)
        return Erasure(sum(page["erased"] for page in pages), pages[-1]["unreachable"])

    @ClientSteps
    def acquire(self, name: str, *, ttl: Duration | None = None, wait: Duration = 0.0) -> Steps[Lease]:
        """Acquire the lock `name` for `ttl` seconds. Call `renew` to extend it, or use `lock`, which does so.

        If the lock is taken, queue for up to `wait` seconds, then raise `Conflict`. A lazy client and a `Cluster`
        keep waiting while the daemon restarts.
        """
        ttl = seconds(ttl)
        waiting = LockWait(ttl, seconds(wait), outlives_daemon=self._outlives_daemon())
        while True:
            try:
                request = requests.acquire(name, ttl, boot_time_s(), waiting.params(self.timeout_s))
                lease: Lease = yield self._result_of(request)
                return lease
            except PeernodeError as error:
                yield self._sleep(waiting.pause_s(error))

    @ClientSteps
    def renew(self, lease: Lease) -> Steps[None]:
        """Extend `lease` to its full TTL from now. Raises `LockLost` if the lock was lost."""
        sent_s = boot_time_s()
        try:
            yield self._result_of(requests.renew(lease))
        except Conflict as conflict:
            raise renewal_error(lease, conflict) from None
        extend_lease(lease, sent_s)

    @ClientSteps
    def catalog(
        self, service: str | None = None, *, after: str | None = None
    ) -> Steps[list[ServiceInstance]]:
        """Return the instances that `peernode register --service` has registered, of one service or of all.

        Send requests only to the `address` and `port` of those whose `state` is `passing`.
        """
        pages = yield from self._all_pages("catalog.list", {"service": service, "after_token": after})
        return [instance for page in pages for instance in page["instances"]]

    def _all_pages(self, method: str, params: dict[str, Any]) -> Steps[list[Any]]:
        """Return the response to each call of a method that continues `after` the `next` of its last response."""
        pages = [(yield self._result_of(RpcRequest(method, params)))]
        while (cursor := pages[-1]["next"]) is not None:
            pages.append((yield self._result_of(RpcRequest(method, params | {"after": cursor}))))
        return pages
