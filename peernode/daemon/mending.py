"""What a daemon does about a damaged store between two runs."""

from __future__ import annotations

from sqlite3 import DatabaseError

from peernode.protocol.replica.store import DamagedRow

from ..engine.folder import Folder
from ..engine.losses import Losses
from ..store.check import check
from ..store.rebuild import rebuild

FORGOTTEN = (
    "what this node knew of members, tickets and transactions under way was damaged, and some may be gone"
)


def mend(folder: Folder, why: BaseException, wall_ms: int) -> str | None:
    """Rebuild the store, or else give it up where others have what it held. Returns what was done; None: nothing."""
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
        except (DamagedRow, DatabaseError, OSError):
            return False
        if not is_whole:
            Losses(folder).note(FORGOTTEN, wall_ms)
        return True
    return False  # it would be the same again
