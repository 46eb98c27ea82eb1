"""The async variant of the optimistic transactions in `client/transaction.py`."""

from typing import Self

from ..client.calls.requests import Bytes
from ..client.errors import NotFound, PeernodeError, TimedOut
from ..client.transaction import TransactionBuffer, unanswered_commit_error
from .connection import AsyncChannel


class AsyncTransaction(TransactionBuffer):
    """An optimistic transaction for async code, created by `AsyncClient.transaction`."""

    def __init__(self, wire: AsyncChannel, keyspace: str, after: str | None = None) -> None:
        super().__init__(keyspace, wire.timeout_s, after)
        self._channel = wire
        self._sent_on: AsyncChannel | None = None
        self._check_usable()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            await self.commit()

    async def get(self, key: Bytes, *, keyspace: str | None = None) -> bytes | None:
        """Return the value of `key`, or None. The commit fails unless that is still the latest one."""
        named_key = self._named_key(key, keyspace)
        if (buffered := self._buffered(named_key)) is not None:
            return buffered.value
        try:
            item = await self._channel.call(self._read_request(named_key))
        except NotFound:
            item = None
        except PeernodeError as error:
            self._on_read_failed(error)
            return await self.get(key, keyspace=keyspace)
        return self._record_read(named_key, item)

    async def commit(self) -> None:
        """Commit the buffered writes atomically. Leaving the `async with` block calls this method.

        Raises `Conflict`, and writes nothing, if a key that was read has changed or an `expect` condition fails.
        Raises `UnknownOutcome` if no response arrives; the transaction may or may not have committed.
        A transaction commits once: calling this method again after a success does nothing.
        """
        if not self._needs_commit:
            return
        if self._sent_on is not None:
            try:
                await self._sent_on.await_commit(self.request_id)
            except TimedOut as error:
                raise unanswered_commit_error(error) from error
        channel = self._sent_on = await self._channel.pin()
        try:
            response = await channel.call_raw(self._begin_commit())
        except PeernodeError as failure:
            response = unanswered_commit_error(failure)
        self._record_outcome(response)

    def _check_usable(self) -> None:
        self._channel.check_usable("this transaction")
