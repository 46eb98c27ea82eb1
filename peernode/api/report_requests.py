"""The request for a diagnostic report. Access control reads it, and admin/diagnostics/ answers it."""

from typing import Annotated

import msgspec

from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

LineCount = Annotated[int, msgspec.Meta(ge=0)]


class ReportRequest(msgspec.Struct, frozen=True):
    """A request for the diagnostic report named by `about`.

    For the log report, `after` maps node ids to log cursors, and a node without a cursor returns its `last` lines.
    For a write trace, `keyspace` and `key` select the key. With `with_links`, the reply also lists the ids of the
    members to which the node has a live direct link. With `with_shard_counts`, it has the number of keys in each of
    the node's shard replicas.
    """

    about: str
    after: dict[str, str] = {}
    last: LineCount = 0
    keyspace: str = DEFAULT_KEYSPACE
    key: bytes = b""
    with_links: bool = False
    with_shard_counts: bool = False


def decode_request(data: bytes) -> ReportRequest:
    try:
        return msgspec.json.decode(data, type=ReportRequest)
    except DECODE_ERRORS:
        return ReportRequest("nothing")
