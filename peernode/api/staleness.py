"""Staleness reporting and bounded-staleness reads for keyspaces with a primary (a single writer)."""

from collections.abc import Callable

import msgspec

from peernode.protocol.commit.request_types import BoundedSnapshot, VersionedValue
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import ACKS_WAIT_MS, MeasureLag, ReadFresh

from .api import Api
from .rpc_types import LagFields, Responder, T
from .session_tokens import with_read_repair

NO_LAG: LagFields = {}


def local_lag(api: Api, keyspace: str) -> LagFields:
    """Return the staleness bound of the local replica as `lag_ms`, or {} if the keyspace has no primary."""
    keyspace_id = api.store.queries.primary_keyspace_id(keyspace)
    return {"lag_ms": api.node.staleness_ms(keyspace_id, api.now())} if keyspace_id is not None else {}


def defer_until_measured(api: Api, keyspace: str, retry: Callable[[], None]) -> bool:
    """Return whether a request must wait for a new staleness bound, in which case `retry` is called afterwards.

    A primary is polled only while its keyspace is read, so the first read would report the whole idle time as lag.
    """
    if (keyspace_id := unmeasured_keyspace(api, keyspace)) is not None:
        api.dispatch(MeasureLag(lambda _: retry(), keyspace_id))
    return keyspace_id is not None


def unmeasured_keyspace(api: Api, keyspace: str) -> int | None:
    """Return the id of a keyspace if it has a primary and its staleness bound is out of date, otherwise None."""
    keyspace_id = api.store.queries.primary_keyspace_id(keyspace)
    is_outdated = keyspace_id is not None and api.node.is_staleness_outdated(keyspace_id, api.now())
    return keyspace_id if is_outdated else None


def with_lag(error: RequestError, lag: LagFields) -> RequestError:
    """Add the replica's staleness to an error, since a key may be missing only because the replica lags."""
    return msgspec.structs.replace(error, details=(*error.details, *lag.items()))


def lag_within(api: Api, keyspace: str, max_lag_ms: int) -> LagFields | None:
    """Return the local replica's staleness bound if it is at most `max_lag_ms`.

    Return None if the bound is higher or unknown, as in a keyspace without a primary. The bound stays valid even if
    the response is built later: it refers to a moment during the call, and a replica only gets fresher.
    """
    lag = local_lag(api, keyspace)
    lag_ms = lag.get("lag_ms")
    return lag if lag_ms is not None and lag_ms <= max_lag_ms else None


def get_fresh[T](
    api: Api,
    keyspace: str,
    key: bytes,
    max_lag_ms: int,
    view: Callable[[VersionedValue, LagFields], T | RequestError],
    respond: Responder[T],
    *,
    has_session_token: bool,
) -> None:
    """Read one key from a node whose replica is at most `max_lag_ms` stale."""

    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, BoundedSnapshot):
            (result,) = outcome.values.values()
            lag: LagFields = {"lag_ms": outcome.lag_ms}
            respond(view(result, lag))
        else:
            respond(outcome)

    repair_then_reply = with_read_repair(api, on_outcome, values=has_session_token)
    api.dispatch(ReadFresh(repair_then_reply, keyspace, key, max_lag_ms, ACKS_WAIT_MS))
