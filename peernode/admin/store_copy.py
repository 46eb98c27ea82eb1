"""The method `store.copy`, which provides a consistent copy of the database for `backup --identity`.

The response only names files. The caller reads them, and the node's keys, with its own permissions.
"""

import shutil
import sqlite3
from functools import partial

import trio

from peernode.protocol.errors import RequestError

from ..api.api import Api, FeatureState
from ..api.rpc_types import NoParams, Responder
from ..api.subscriptions import NotificationSink
from ..features.blobs.service import blob_service
from ..responses import StoreCopy
from ..store.online_copy import copy_database
from ..text.progress import size_text

COPY_LOCK = FeatureState(lambda api: trio.Lock())
"""The lock that is held while a copy of the database exists, so that the disk never has more than one."""
COPY_LOCK_WAIT_S = 2.0
"""How long a request waits for the previous copy to be deleted."""

IN_USE = RequestError(
    "unavailable", "another backup of this node is running", "try again when it has ended", retryable=True
)
JOURNAL_NOT_APPLIED = RequestError(
    "unavailable",
    "the latest writes have not reached the database, because the disk is slow or full",
    "try again later, or see `peernode health`",
    retryable=True,
)
ON_LEAF = RequestError("invalid", "a leaf's identity cannot replace a hub", "take the backup on a member")


def copy(api: Api, _: NoParams, respond: Responder[StoreCopy], sink: NotificationSink) -> None:
    """Copy the database, including all acknowledged writes, and respond with the path of the copy.

    The copy and the blobs that it names are kept until the client's connection closes.
    """
    lock = COPY_LOCK.get(api)
    data_dir = api.runtime.data_dir
    scope = trio.CancelScope()

    async def hold_copy() -> None:
        with trio.move_on_after(COPY_LOCK_WAIT_S) as waiting:
            await lock.acquire()
        if waiting.cancelled_caught:
            answer(IN_USE)
            return
        try:
            with scope, blob_service(api.runtime).collection_paused():
                sink.call_on_close(lock, scope.cancel)
                answer(outcome := await write_copy(api))
                if not isinstance(outcome, RequestError):
                    await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(
                    partial(shutil.rmtree, data_dir.database_copy.parent, ignore_errors=True)
                )
            lock.release()

    def answer(outcome: StoreCopy | RequestError) -> None:
        respond(outcome)
        api.runtime.flush_clients()

    if error := ON_LEAF if api.node.config.is_leaf else api.store.queries.filling_error:
        respond(error)
    else:
        api.when_durable(lambda: api.runtime.start_task(hold_copy))


async def write_copy(api: Api) -> StoreCopy | RequestError:
    disk, data_dir = api.runtime.disk, api.runtime.data_dir
    if disk.committer is None or not await disk.apply_journal():
        return JOURNAL_NOT_APPLIED
    hint = f"a backup needs {size_text(size := disk.store_bytes()[0])} in {api.shared.data_dir} while it runs"
    try:
        if size > blob_service(api.runtime).files.available_bytes():
            return RequestError("storage_full", "the disk has no room for a copy of the database", hint)
        data_dir.database_copy.parent.mkdir(0o700)
        await trio.to_thread.run_sync(
            copy_database, data_dir.database, data_dir.database_copy, trio.from_thread.check_cancelled
        )
    except (OSError, sqlite3.Error) as error:
        return RequestError("internal", f"the database could not be copied: {error}", hint)
    return {
        "data_dir": bytes(data_dir.path),
        "database": bytes(data_dir.database_copy),
        "address": api.node.record.address,
        "requires_user": api.node.config.requires_user,
    }
