"""The check of `health` for blobs."""

from collections.abc import Iterator

from ...api.api import Api, escape_non_utf8
from ...api.findings import problem, warning
from ...responses import NodeFinding
from ...text.progress import size_text
from .service import blob_service

BLOBS_REMEDY = (
    "free disk space, or start a member that has the data, and the transfer resumes automatically; "
    "if no copy is left, write the file again or delete it"
)


def check_health(api: Api) -> Iterator[NodeFinding]:
    """Report blobs that this node lacks: as a warning while they arrive, and as a problem if fetching is stuck."""
    progress, about = blob_service(api.runtime).progress(), f"{api.node.config.name} blobs"
    if not progress.blobs_incomplete:
        return
    lacking = f"{size_text(progress.bytes_remaining)} of blobs (the content of large files and databases)"
    if progress.error:
        text = f"this node cannot fetch {lacking}: {escape_non_utf8(progress.error)}"
        yield problem("sync", about, text, BLOBS_REMEDY, is_public=True)
    else:
        text, remedy = f"this node is still fetching {lacking}", "wait, and see: peernode sync status"
        yield {**warning("sync", about, text, remedy, is_public=True), "is_awaited": True}
