"""Creates the node for a new run (one start of the daemon), after making the run's id durable.

No message may be sent under a run id that is not stored. If the disk is full, the node therefore does not connect
to its peers. It serves reads of its local data and refuses all other requests until there is space.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

import trio
from msgspec.structs import replace

from peernode.protocol.config import Config
from peernode.protocol.core.disk import DiskState
from peernode.protocol.core.effects import Shutdown, Stage
from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.inputs import Input
from peernode.protocol.kv.write_validation import storage_full
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.node import Node
from peernode.protocol.recovery.write_gate import next_identity
from peernode.protocol.types import CommitNumber

from ..limits import FREE_SPACE_POLL_S
from ..runtime.runtime import Runtime
from ..runtime.time_and_random import Environment
from ..store.reader import StoreReader
from ..store.wal import StorageFull
from ..store.writer import StoreWriter

RECOVERED_SEGMENT = 1
READ_ONLY_HINT = (
    "free space on the daemon's disk or raise its quota, then try again; the node started on a full disk, "
    "and until then serves only local reads of keyspaces that are not sharded"
)


@dataclass
class Startup:
    """Creates the protocol core's `Node` with a new run id, which identifies this start of the daemon."""

    config: Config
    keys: Ed25519Keys
    location: bytes
    reader: StoreReader
    writer: StoreWriter
    environment: Environment

    def __post_init__(self) -> None:
        self._random: Random = self.environment.random()
        # If the disk was too full to replay the journal, its rows are served from memory until the first commit.
        self.reader.on_durable(self.writer.recovery.changes, RECOVERED_SEGMENT)

    def create_node(self, *, is_read_only: bool = False) -> Node:
        """Store a new run id and return a node that uses it. Raises `StorageFull`.

        With `is_read_only` nothing is stored, and the node must not communicate with peers.
        """
        wall_ms, is_set_back = self.environment.now().wall_ms, self.writer.is_rolled_back
        identity, rows = next_identity(
            self.reader, wall_ms, self._random, self.location, is_rolled_back=is_set_back
        )
        if not is_read_only:
            self.writer.apply([Stage(CommitNumber(0), rows)])
            self.reader.on_applied(RECOVERED_SEGMENT)
        return Node(self.config, self.keys, self.reader, self._random, identity, self.environment.now())


class ReadOnlyRuntime(Runtime):
    """The runtime while the disk is too full to start: it refuses every request that would change the node."""

    def dispatch(self, input_: Input) -> None:
        if isinstance(input_, Leave):
            self._shut_down(Shutdown())
        elif callable(answer := getattr(input_, "ref", None)):
            answer(replace(storage_full(self.disk.health.commit_error), hint=READ_ONLY_HINT))


async def wait_for_disk_space(
    startup: Startup,
    why: str,
    serve_reads: Callable[[Node, trio.Nursery], ReadOnlyRuntime],
    stop: trio.Event,
) -> Node | None:
    """Serve reads until the disk has space, then return a normal node.

    Returns None if the daemon is stopped first.
    """
    read_only = startup.create_node(is_read_only=True)
    read_only.components.disk.state = DiskState(recent_error=why)
    async with trio.open_nursery() as nursery:
        runtime = serve_reads(read_only, nursery)
        runtime.disk.health.on_start_failed(why)
        while not (stop.is_set() or runtime.stopped.is_set()):
            with trio.move_on_after(FREE_SPACE_POLL_S):
                await stop.wait()
            try:
                node = startup.create_node()
            except StorageFull as full:
                runtime.disk.health.on_start_failed(str(full))
            else:
                nursery.cancel_scope.cancel()
                return node
        nursery.cancel_scope.cancel()
    return None
