"""Makes `kv.delete_prefix` find all committed keys of a keyspace with voters, although it lists the local replica."""

import trio

from peernode.protocol.commit.request_types import ReadSnapshot
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import ACKS_WAIT_MS, QuorumRead

from ..api.api import Api
from ..api.callbacks import result_of
from ..api.data.txn import to_client_error
from ..api.rpc_types import Responder
from ..features import delete_prefix as pages
from ..features.delete_prefix import DeletePrefixResponse, KvDeletePrefix, after_deletes
from .claims.methods import CLAIMS


def delete_prefix(api: Api, params: KvDeletePrefix, respond: Responder[DeletePrefixResponse]) -> None:
    """Delete a page of keys. Before the first, reach a majority of the voters and catch up with the members."""

    async def catch_up() -> None:
        keys = ((params.keyspace, params.prefix or b"/"),)
        outcome: Outcome = await result_of(lambda ref: api.dispatch(QuorumRead(ref, keys)))
        if not isinstance(outcome, ReadSnapshot):
            respond(to_client_error(api, outcome, params.keyspace))
        elif (result := await CLAIMS.get(api).catch_up(deadline_s)).is_behind:
            respond(RequestError("timeout", f"nothing was deleted: {result.reasons[0]}", retryable=True))
        else:
            pages.delete_prefix(api, params, respond)
        api.runtime.flush_clients()

    keyspace = api.store.queries.resolve(params.keyspace)
    if params.after is not None:
        pages.delete_prefix(
            api, params, lambda page: respond(after_deletes(page) if isinstance(page, RequestError) else page)
        )
    elif not isinstance(keyspace, RequestError) and keyspace.voters:
        deadline_s = trio.current_time() + ACKS_WAIT_MS / 2000
        api.runtime.start_task(catch_up)
    else:
        pages.delete_prefix(api, params, respond)
