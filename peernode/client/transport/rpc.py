"""The client side of MessagePack-RPC, without I/O: encodes requests and matches responses by message id.

A response is dropped if no caller is waiting for it any more, and so is a request whose turn to be sent has not come.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable, MutableSequence, Sized
from typing import TYPE_CHECKING, Any

import msgpack

from ...method_table import METHOD_TABLE
from ..answers import Notice
from ..errors import PeernodeError, connection_error, error_from_response
from ..limits import LIST_ELEMENTS_MAX, REQUEST_BYTES_MAX, REQUEST_VALUES_MAX, VALUE_BYTES_MAX
from ..session_token import CausalSession, SessionTracker

if TYPE_CHECKING:
    from ..near_cache import NearCache

RESPONSE_BYTES_MAX = 16 << 20
BUFFER_BYTES = 64 * 1024
"""The initial size of a connection's receive buffer. msgpack's default of 1 MiB is too much for applications with
one connection per thread.
"""
REQUEST = 0
RESPONSE = 1
NOTIFICATION = 2

SCALAR_TYPES = frozenset((str, bytes, int, bool, float))
READS = {name for name, spec in METHOD_TABLE.items() if spec.is_read_only or spec.handles_chunk} | {
    "cache.get"
}
"""The methods that replace no value, however late they are executed. Their responses can be large."""


class RpcClientState:
    """The RPC state of one connection: unsent bytes, pending requests and received responses.

    `last_msgid` is the last message id of the previous connection, so that ids are never reused. The read cache
    `near` and the token store `session` are updated from the messages.
    """

    def __init__(
        self, last_msgid: int = 0, near: NearCache | None = None, session: CausalSession | None = None
    ) -> None:
        self._near, self._session_tracker = near, SessionTracker(session) if session is not None else None
        if near is not None:
            near.on_connect()
        self.unsent = bytearray()
        """The bytes to send next. Call `refill` when they are gone."""
        self._backlog: OrderedDict[int, bytes] = OrderedDict()
        """The encoded requests that follow `unsent`, by message id. They can still be withdrawn."""
        self.backlog_bytes = 0
        self.abandoned: dict[int, str] = {}
        """The method of each request that is neither awaited, answered nor withdrawn, by message id."""
        self.responses: dict[int, Any] = {}
        self._pending: dict[int, str] = {}
        """The method of each request that awaits its response, by message id."""
        self._commits: dict[int, bytes | None] = {}
        """The request id of each commit that the daemon has not answered, even if no caller waits, by message id."""
        self._messages: deque[Any] = deque()
        """The decoded messages that have not been processed yet."""
        self.last_msgid = last_msgid
        self._packer: msgpack.Packer | None = None
        """Reused because creating a packer is slow. None while in use, in case a signal handler makes a call."""
        self.unpacker = msgpack.Unpacker(
            raw=False, read_size=BUFFER_BYTES, max_buffer_size=RESPONSE_BYTES_MAX, max_ext_len=0
        )

    def queue(self, method: str, params: dict[str, Any], msgids: MutableSequence[int] | None = None) -> int:
        """Encode a request for sending, omitting parameters that are None, and return its message id.

        The id is also appended to `msgids`. Raises `PeernodeError` if the request cannot be encoded, or if the daemon
        could not decode it, and would close the connection and fail all other calls on it.
        """
        msgid = self.last_msgid = self.last_msgid + 1
        sent_params = {name: value for name, value in params.items() if value is not None}
        if self._session_tracker is not None:
            sent_params = self._session_tracker.attach_token(msgid, method, sent_params)
        packer, self._packer = self._packer, None
        if packer is None:
            packer = msgpack.Packer()
        try:
            request = packer.pack((REQUEST, msgid, method, [sent_params]))
        except OverflowError:
            raise PeernodeError(
                f"{method}: cannot encode an integer of more than 64 bits", code="invalid"
            ) from None
        except UnicodeEncodeError:
            raise PeernodeError(f"{method}: a name is not valid UTF-8", code="invalid") from None
        if (size := len(request)) <= BUFFER_BYTES:  # a packer never shrinks its buffer
            self._packer = packer
        elif size > REQUEST_BYTES_MAX:
            text = f"the request has {size} bytes; the limit is {REQUEST_BYTES_MAX}"
            raise PeernodeError(
                text, code="too_large", hint=f"a value may have at most {VALUE_BYTES_MAX} bytes"
            )
        if not SCALAR_TYPES.issuperset(map(type, sent_params.values())):
            check_decodable(method, request)
        if self._near is not None:
            self._near.on_request(msgid, sent_params)
        if method == "txn.commit":
            self._commits[msgid] = sent_params.get("request_id")
        is_behind = self._backlog or (self.unsent and len(self.unsent) + size > BUFFER_BYTES)
        if msgids is not None:
            msgids += (msgid,)  # `append` is a call, after which a signal handler may raise
        self._pending[msgid] = method
        if is_behind:
            self._backlog[msgid] = request
            self.backlog_bytes += size
        else:
            self.unsent += request
        return msgid

    def refill(self) -> bool:
        """Move requests from the backlog into `unsent`, and return whether there is anything to send."""
        backlog = self._backlog
        while backlog and len(self.unsent) < BUFFER_BYTES:
            msgid = next(iter(backlog))
            self.backlog_bytes -= len(backlog[msgid])
            self.unsent += backlog[msgid]
            del backlog[msgid]  # not `pop`: a signal handler may raise after a call
        return bool(self.unsent)

    @property
    def has_unsent(self) -> bool:
        return bool(self.unsent or self._backlog)

    @property
    def strands_write(self) -> bool:
        """Whether an abandoned write could be held up until the next call, and then replace a newer value.

        Only a caller that waits sends and receives. Without one, a write stays behind if it is not completely sent,
        or if the daemon stops reading because of the unread responses to earlier reads. Closing the connection
        prevents that, because the daemon drops what a closed connection has left unread.
        """
        if self._pending:
            return False
        is_held_up = bool(self.unsent)
        for _, method in sorted(self.abandoned.items()):
            if method in READS:
                is_held_up = True
            elif is_held_up:
                return True
        return False

    @property
    def is_idle(self) -> bool:
        """Whether no request is pending."""
        return not self._pending

    def is_pending(self, msgid: int) -> bool:
        return msgid in self._pending

    def is_committing(self, request_id: bytes) -> bool:
        """Return whether a commit with `request_id` is unanswered. The protocol forbids repeating it until then."""
        return request_id in self._commits.values()

    def method_of(self, msgid: int) -> str:
        return self._pending[msgid]

    def pop_response(self, msgid: int) -> Any:
        """Remove and return a received response. An error response is returned as a `PeernodeError`."""
        self._pending.pop(msgid, None)
        return self.responses.pop(msgid)

    def discard(self, msgids: Iterable[int]) -> None:
        """Give up on the requests `msgids`: withdraw those in the backlog, and drop the responses to the others."""
        for msgid in msgids:
            if msgid in self._backlog:
                self._withdraw(msgid)
            elif msgid in self.responses:
                del self.responses[msgid]
            elif msgid in self._pending:
                self.abandoned[msgid] = self._pending[msgid]
            self._pending.pop(msgid, None)

    def _withdraw(self, msgid: int) -> None:
        self.backlog_bytes -= len(self._backlog[msgid])
        del self._backlog[msgid]
        self._commits.pop(msgid, None)
        if self._near is not None:
            self._near.on_withdrawn(msgid)
        if self._session_tracker is not None:
            self._session_tracker.on_response(msgid, None)

    def feed(self, chunk: bytes) -> deque[Notice]:
        """Decode received bytes, store the responses, and return the notifications. Raises as `process` does."""
        notices: deque[Notice] = deque()
        self.unpacker.feed(chunk)
        self.process(notices)
        return notices

    def process(self, notices: deque[Notice]) -> None:
        """Store the responses that `unpacker` holds, and append its notifications to `notices`.

        If a signal handler's exception interrupts this method, a further call completes the work. Raises
        `PeernodeError` if the daemon reports a connection-level error (message id 0).
        """
        messages = self._messages
        messages += self.unpacker
        while messages:
            match messages[0]:
                case [1, msgid, error, result] if type(msgid) is int:
                    if msgid == 0 and isinstance(error, dict):
                        raise connection_error(error)
                    if self._near is not None:
                        self._near.on_response(msgid, error, result)
                    if self._session_tracker is not None:
                        self._session_tracker.on_response(msgid, error or result)
                    if self._commits:
                        self._commits.pop(msgid, None)
                    if msgid in self._pending:
                        self.responses[msgid] = (
                            error_from_response(error) if isinstance(error, dict) else result
                        )
                    else:
                        self.abandoned.pop(msgid, None)
                case [2, "kv.stale", [dict(params)]] if self._near is not None:
                    self._near.invalidate(params)
                case [2, str(method), [dict(params)]]:
                    if self._session_tracker is not None:
                        self._session_tracker.on_notification(params)
                    notices += (Notice(method, params),)
            del messages[0]


def check_decodable(method: str, request: bytes) -> None:
    """Raise `PeernodeError` if a request has more elements than the daemon decodes, or a map key that is no name."""
    sizes: list[int] = []

    def note_size(container: Sized) -> None:
        sizes.append(len(container))

    try:
        msgpack.unpackb(request, list_hook=note_size, object_hook=note_size, strict_map_key=True)
    except ValueError:
        raise PeernodeError(f"{method}: the keys of a map must be text", code="invalid") from None
    for count, limit in ((max(sizes), LIST_ELEMENTS_MAX), (sum(sizes), REQUEST_VALUES_MAX)):
        if count > limit:
            text = f"{method}: the request has {count} elements; the limit is {limit}"
            raise PeernodeError(text, code="too_large", hint="split it into several requests")
