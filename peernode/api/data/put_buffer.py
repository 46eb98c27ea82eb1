"""Collects the `kv.put` requests of one poll iteration, so that the core handles them as one `WriteKeys`.

A request joins the batch only if the core is certain to accept it. Any other request is left to `put` in kv.py, which
gives it its own error. A batch therefore fails only if its commit fails.

So that clients do not notice batches, one is submitted before any other request runs. The exception is a plain read
by a client that has no write in the batch.
"""

from functools import partial

from peernode.protocol.core.blob_format import REF_MAGIC
from peernode.protocol.errors import Outcome
from peernode.protocol.inputs import WriteKeys
from peernode.protocol.kv.write_validation import check_item
from peernode.protocol.outcomes import Written
from peernode.protocol.replica.entry import version_text

from ...limits import WRITE_BATCH_BYTES, WRITE_BATCH_KEYS
from ..api import Api
from ..rpc_types import Responder
from ..session_tokens import with_token
from .kv import KvPut


class PutBuffer:
    """Consecutive puts to one `lww` keyspace that have no option other than a TTL.

    The owner must call `submit` before it handles any other request that could observe these writes, and before the
    runtime's input batch ends.
    """

    def __init__(self, api: Api) -> None:
        self._api = api
        self._clear()

    def _clear(self) -> None:
        self._keyspace: str | None = None
        self._keys: list[bytes] = []
        self._values: list[bytes] = []
        self._expiries_ms: list[int] = []
        self._responders: list[Responder[object]] = []
        self._value_bytes = 0

    def __len__(self) -> int:
        return len(self._keys)

    def add(self, params: KvPut, respond: Responder[object]) -> bool:
        """Add an authorized request to the batch. Return False if it has to be handled on its own."""
        key = params.key
        value = params.value
        keyspace = params.keyspace
        ttl_ms = params.ttl_ms
        has_options = params != KvPut(key, value, keyspace, ttl_ms)
        if has_options or value.startswith(REF_MAGIC) or check_item(key, value, ttl_ms):
            return False
        api = self._api
        if api.node.retention_rules and api.node.is_retained(keyspace, key):
            return False
        if keyspace != self._keyspace:
            self.submit()
            if not api.store.queries.accepts_write_batch(keyspace):
                return False
            self._keyspace = keyspace
        self._keys.append(key)
        self._values.append(value)
        self._expiries_ms.append(api.node.time_ms(api.runtime.batch.now()) + ttl_ms if ttl_ms else 0)
        self._responders.append(respond)
        self._value_bytes += len(value)
        if len(self._keys) >= WRITE_BATCH_KEYS or self._value_bytes >= WRITE_BATCH_BYTES:
            self.submit()
        return True

    def submit(self) -> None:
        """Pass the collected writes, if any, to the core."""
        if self._keyspace is not None:
            on_outcome = partial(self._respond, self._responders)
            write = WriteKeys(on_outcome, self._keyspace, self._keys, self._values, self._expiries_ms)
            self._clear()
            self._api.dispatch(write)

    def _respond(self, responders: list[Responder[object]], outcome: Outcome) -> None:
        if isinstance(outcome, Written):
            token = self._api.token()
            for respond, entry in zip(responders, outcome.entries, strict=True):
                respond({"version": version_text(entry), "token": token})
        else:
            error = with_token(self._api, outcome, include_on_success=True)
            for respond in responders:
                respond(error)
