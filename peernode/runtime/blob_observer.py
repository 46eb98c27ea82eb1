"""The interface through which the runtime keeps the blob service informed, without depending on it."""

from collections.abc import Iterable
from typing import Protocol

from peernode.protocol.core.effects import Stage


class BlobObserver(Protocol):
    """What the disk and the links report to `BlobService`, which is in features/blobs/service.py."""

    def on_durable(self, stages: Iterable[Stage]) -> None: ...
    def on_entries_lost(self) -> None: ...
    def on_link_up(self) -> None: ...
