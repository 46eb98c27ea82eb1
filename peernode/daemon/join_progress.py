"""Shows a progress bar on the terminal of a daemon that is fetching the cluster's data after its start."""

import trio

from ..admin.diagnostics.transfers import own_transfers
from ..runtime.runtime import Runtime
from ..text.progress import REDRAW_INTERVAL_S


async def show_join_progress(runtime: Runtime) -> None:
    """Update the bar until the first sync is complete, and the blobs that its entries name have arrived."""
    log = runtime.log
    node = runtime.node
    total = 0
    if not log.bar.is_enabled:
        return
    log.bar.label = "fetching data"
    try:
        while (transfers := own_transfers(runtime)).is_receiving or (
            (node.root_store.completeness.awaits_first_sync or node.members)
            and not runtime.first_sync.is_set()
        ):
            # A blob that is complete leaves both figures, which must not move the bar backwards.
            remaining = transfers.bytes_remaining
            total = max(total, transfers.bytes_done + remaining) if remaining else 0
            log.show_progress(total - remaining, total)
            await trio.sleep(2 * REDRAW_INTERVAL_S)
    finally:
        log.show_progress(0, 0)
