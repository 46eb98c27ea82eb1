"""Session tokens, which give a client read-your-writes and monotonic reads across nodes.

A token is a version vector that covers all writes the client has observed, and is sent with each request. A node
responds only once it holds the covered writes, so the response's token supersedes the request's. The tokens of two
concurrent responses may be incomparable; both are then kept until the next request merges them.

Every update is a single atomic set operation. No lock is needed, and a thread switch, fork or signal may occur
between any two updates.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterable
from typing import Any

import msgpack

from ..method_table import METHOD_TABLE
from .errors import TimedOut

BEHIND = "behind"
"""The key in an error's `details` that means the node lacks writes covered by the request's session token.

The node did not execute the request.
"""
SESSION_RESET = "session_reset"
"""The key in an error's `details` that means the session has given up on writes that no reachable node has.

That error is the application's only notice, so the request must not be retried silently.
"""


class CausalSession:
    """The session tokens of one client, which together cover all writes it has observed on any node."""

    def __init__(self) -> None:
        self._tokens: set[str] = set()
        self.on_timeout: Callable[[TimedOut], None] = lambda error: None
        """Called with the error of each request that has timed out, possibly because it waited for the token."""

    @property
    def token(self) -> str:
        """A single token that covers all writes observed so far. Empty in a new session."""
        tokens = tuple(self._tokens)
        if len(tokens) < 2:
            return tokens[0] if tokens else ""
        merged = merge_tokens(tokens)
        self.advance(merged, *tokens)
        return merged

    def advance(self, token: str, *superseded: str) -> None:
        """Add `token` to the session, and drop the `superseded` tokens, which it covers."""
        self._tokens.add(token)
        self._tokens.difference_update([other for other in superseded if other != token])

    def reset_to(self, *tokens: str) -> None:
        """Replace all tokens with `tokens`, giving up the guarantee for writes that they do not cover."""
        self._tokens = {*tokens}


class ObservingSession(CausalSession):
    """Adds the writes that a connection observes to `session`, but makes that connection wait for none."""

    def __init__(self, session: CausalSession) -> None:
        super().__init__()
        self._session = session

    def advance(self, token: str, *superseded: str) -> None:
        self._session.advance(token, *superseded)


class SessionTracker:
    """Attaches session tokens to the requests of one connection, and collects the tokens it receives."""

    def __init__(self, session: CausalSession) -> None:
        self._session = session
        self._sent_tokens: dict[int, str] = {}
        """The token sent with each in-flight request, by message id. Key 0 holds the last notification's token."""

    def attach_token(self, msgid: int, method: str, params: dict[str, Any]) -> dict[str, Any]:
        """Return `params` with the session token added, if `method` accepts one and none was given."""
        spec = METHOD_TABLE.get(method)
        if spec is None or spec.token_param is None:
            return params
        token = self._sent_tokens[msgid] = params.get(spec.token_param) or self._session.token
        return {**params, spec.token_param: token}

    def on_response(self, msgid: int, payload: object) -> None:
        """Advance the session to the token in a result or error, unless the node reports that it is behind."""
        sent_token = self._sent_tokens.pop(msgid, "")
        if isinstance(payload, dict) and BEHIND not in payload and (token := payload.get("token")):
            self._session.advance(token, sent_token)

    def on_notification(self, payload: dict[str, Any]) -> None:
        """Advance the session to the token in a notification, if it has one."""
        if token := payload.get("token"):
            self._session.advance(token, self._sent_tokens.get(0, ""))
            self._sent_tokens[0] = token


def merge_tokens(tokens: Iterable[str]) -> str:
    """Return a token that covers all `tokens`: the element-wise maximum of their version vectors."""
    heads: dict[tuple[bytes, int], int] = {}
    for token in tokens:
        vector = msgpack.unpackb(urlsafe_b64decode(token))
        if vector and isinstance(vector[0], int):  # A watch token splits its version vector over two fields.
            vector = [*vector[2], *vector[3]]
        for node, lineage, head in vector:
            heads[node, lineage] = max(head, heads.get((node, lineage), 0))
    return urlsafe_b64encode(msgpack.packb([(*origin, head) for origin, head in heads.items()])).decode()
