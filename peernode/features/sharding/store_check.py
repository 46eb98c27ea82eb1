"""Runs `store.check` on the replicas from which this node would list the keys of sharded keyspaces."""

from collections.abc import Iterable

from peernode.protocol.errors import RequestError

from ...api.api import Api
from ...api.rpc_types import EmptyResponse, Params, Responder
from .routing import route, shards_of


def check_shards(
    api: Api,
    names: Iterable[str],
    params: Params,
    respond: Responder[EmptyResponse],
    *,
    skips_unavailable: bool,
) -> None:
    """Check every shard of the named keyspaces, and respond with the first error, if there is one.

    Names that are not those of sharded keyspaces are ignored. The requests that reach a member together share one
    check of its database.
    """
    definitions = filter(None, map(api.node.shards.find, names))
    shards = [shard for definition in dict.fromkeys(definitions) for shard in shards_of(definition)]
    outcomes: list[object] = []

    def on_outcome(outcome: object) -> None:
        is_skipped = skips_unavailable and isinstance(outcome, RequestError) and outcome.code == "unavailable"
        outcomes.append({} if is_skipped else outcome)
        if len(outcomes) == len(shards):
            errors = (outcome for outcome in outcomes if isinstance(outcome, RequestError))
            respond(next(errors, None) or {})

    for shard in shards:
        # A check can take minutes, and only a long poll lets other requests for the shard change replicas meanwhile.
        route(api, shard, "store.check", params, on_outcome, is_write=False, is_long_poll=True)
    if not shards:
        respond({})
