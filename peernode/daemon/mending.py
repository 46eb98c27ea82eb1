"""What a daemon does about a damaged store between two runs."""

from __future__ import annotations

from sqlite3 import DatabaseError

from peernode.protocol.replica.store import DamagedRow

from ..engine.folder import Folder
from ..engine.losses import Losses
from ..store.check import check
from ..store.rebuild import rebuild
from ..store.schema import NO_ROOM
from ..store.wal import REFUSED
from .last_words import StartError

FORGOTTEN = (
    "what this node knew of members, tickets and transactions under way was damaged, and some may be gone"
)


def mend(folder: Folder, why: BaseException, wall_ms: int) -> str | None:
    """Rebuild the store, or else give it up where others have what it held. Returns what was done; None: nothing.

    Raises StartError where only room is lacking: that is no reason to give it up.
    """
    if _is_rebuilt(folder, wall_ms):
        return f"the store was damaged ({why}), and is rebuilt; as it was it lies in {folder.database}.before"
    aside = folder.set_store_aside()
    if aside is None:
        return None
    return f"the store is damaged ({why}), and now lies in {aside}: this node begins without it"


def _is_rebuilt(folder: Folder, wall_ms: int) -> bool:
    try:
        check(folder.database)
    except (DamagedRow, DatabaseError):
        try:
            is_whole = rebuild(folder.database)
        except (DamagedRow, DatabaseError, OSError) as failed:
            if (
                getattr(failed, "sqlite_errorcode", None) in REFUSED
                or getattr(failed, "errno", None) in NO_ROOM
            ):
                text = f"the store is damaged, and there is no room to rebuild it: {failed}"
                raise StartError(
                    text, f"free as much space as {folder.database} takes, then start it again"
                ) from None
            return False
        if not is_whole:
            Losses(folder).note(FORGOTTEN, wall_ms)
        return True
    return False  # it would be the same again
