"""Builds an `Api` for tests that call RPC methods directly, without a frontend."""

from peernode.admin.method_needs import needs_of
from peernode.api.api import Api, DaemonState
from peernode.features.blobs.writes import write_with_blobs
from peernode.runtime.runtime import Runtime


def root_api(runtime: Runtime, listen: tuple[str, int] = ("", 0), data_dir: str = "") -> Api:
    """Return the `Api` of the root store, with a new `DaemonState` in which no service has been started."""
    return DaemonState(runtime, "", data_dir, listen, write_with_blobs, needs_of).root_view()
