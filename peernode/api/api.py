"""The `Api` object, through which RPC methods access the running node and their shared state."""

import os
from base64 import urlsafe_b64encode
from collections.abc import Callable, Sequence
from typing import cast

import msgspec

from peernode.protocol.core.blob_format import BlobRef
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Barrier, Put, PutMany, Resolve, Touch, Transact
from peernode.protocol.tokens.session import ScopedHead
from peernode.protocol.types import Instant
from peernode.protocol.wire.fields import Head

from ..net.server_certificate import ServerCertificate
from ..runtime.client_memory import ClientMemory
from ..runtime.connection_limit import ConnectionLimit
from ..runtime.local_store import LocalStore
from ..runtime.runtime import Runtime
from .data.local_memory_cache import TtlCache
from .metrics import NodeMetrics, RedisCounts
from .rpc_types import GetResponse, Needs

Write = Put | PutMany | Resolve | Touch | Transact


class DaemonState:
    """The state that all frontends and all `Api` views of a daemon share.

    `socket` and `data_dir` are paths in printable form, as `status` shows them. `listen` is the host and port on
    which the node accepts peers.
    """

    def __init__(
        self,
        runtime: Runtime,
        socket: str,
        data_dir: str,
        listen: tuple[str, int],
        write_with_blobs: Callable[[Api, Write, list[tuple[str, BlobRef]]], None],
        needs_of: Callable[[Api, str, object], Needs],
    ) -> None:
        self.runtime = runtime
        self.write_with_blobs = write_with_blobs
        """Dispatches a write once the blobs that it names are durable enough: see features/blobs/writes.py."""
        self.needs_of = needs_of
        """Returns the permissions that a call of a method needs, for shard routing: see admin/method_needs.py."""
        self.socket, self.data_dir = escape_non_utf8(socket), escape_non_utf8(data_dir)
        self.listen = listen
        self.started_s = runtime.environment.now().mono_s
        self.cache = TtlCache(self.started_s)
        self.feature_states: dict[object, object] = {}
        """The value of each `FeatureState` that has been used."""
        self.connection_limit = ConnectionLimit(lambda: runtime.environment.now().mono_s)
        self.client_memory = ClientMemory(runtime)
        self.on_read: Callable[[str, Entry, GetResponse], GetResponse] = lambda keyspace, entry, view: view
        """Hook that receives the result of a `kv.get` on the root store and returns the response to send.

        A frontend replaces the hook in order to cache encoded responses.
        """
        self.prune_token: Callable[[Sequence[ScopedHead]], Sequence[ScopedHead]] = lambda heads: heads
        """A hook that drops redundant version vector items of shards from a session token (token_pruning.py)."""
        self.metrics: NodeMetrics | None = None
        self.certificate: ServerCertificate | None = None
        """The certificate of the Redis and HTTP ports, or None if they do not use TLS."""
        self.uplink_error: RequestError | None = None
        """Why this leaf has no link to a member. The code is `not_allowed` if it has been revoked."""
        self.requests = 0
        """The number of RPC method calls so far, over all frontends."""
        self.redis = RedisCounts()

    def root_view(self) -> Api:
        """Return an `Api` for the root store."""
        return Api(self, self.runtime.root_store)


class Api:
    """The context passed to every RPC method: a view of the daemon's shared state, for one store.

    `node` describes this node, and is the same in every view. `store` is the store that the request concerns, so an
    ordinary method runs unchanged on a shard replica.
    """

    def __init__(self, shared: DaemonState, store: LocalStore) -> None:
        self.shared, self.store = shared, store
        self.runtime, self.node = shared.runtime, shared.runtime.node
        self.dispatch = store.dispatch
        self.checks_blobs = True
        """False in the view for forwarded conditional writes, whose blobs are held by the client's node."""
        self._cached_token: tuple[list[Head], str] = ([], "")
        """The most recently encoded session token, as (version vector, token text)."""

    @property
    def uptime_ms(self) -> int:
        """The daemon's uptime, measured on the monotonic clock and so unaffected by wall clock changes."""
        return round((self.now().mono_s - self.shared.started_s) * 1000)

    def now(self) -> Instant:
        return self.runtime.environment.now()

    def when_durable(self, read: Callable[[], None]) -> None:
        """Call `read` once all writes acknowledged to clients are on disk, so that a scan includes them."""
        if self.store.queries.has_acked_staged_writes:
            self.dispatch(Barrier(lambda _: read()))
        else:
            read()

    def token(self) -> str:
        """Return a session token that covers every write that a client of this node may have seen.

        The token is an encoded version vector and includes writes that are not durable yet. A request that passes
        it to another node waits until that node has these writes too.
        """
        seen = self.store.queries.token_heads
        if self._cached_token[0] is not seen:
            self._cached_token = (seen, urlsafe_b64encode(msgspec.msgpack.encode(seen)).decode())
        return self._cached_token[1]


class FeatureState[T]:
    """Declares state that belongs to one feature and exists once per daemon, similar to trio's RunVar.

    A feature defines this as a constant in its own module, so `Api` does not depend on the feature.
    """

    def __init__(self, create: Callable[[Api], T]) -> None:
        self._create = create

    def get(self, api: Api) -> T:
        """Return the feature's state. On first use it is created for the root store, whichever view asks."""
        states = api.shared.feature_states
        if self not in states:
            states[self] = self._create(api.shared.root_view())
        return cast(T, states[self])  # only `_create` produces the value for this key


def escape_non_utf8(path: str) -> str:
    """Replace the non-UTF-8 bytes of a path with backslash escapes, because responses must be UTF-8."""
    return os.fsencode(path).decode(errors="backslashreplace")
