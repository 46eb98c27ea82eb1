"""The context in which Redis requests run: the cluster time, the pending commit and the request budget."""

from typing import Protocol

import trio

from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.limits import VALUE_BYTES_MAX

from ...api.api import Api
from ...log import Log
from .request_budget import BufferUsage, RequestBudget


class RequestContext:
    """The state of the current request and poll iteration. All clients share one instance.

    `needs_commit` is set when the running request has written, or has read data that is not durable yet. Its reply
    must then wait for the commit.
    """

    def __init__(self, api: Api, log: Log, settings: dict[str, str]) -> None:
        self.api = api
        self.log = log
        self.settings = settings
        """The current values of the settings that CONFIG SET may change."""
        self.counts = api.shared.redis
        self.counted_key: bytes | None = None
        """During a read-only command, the last key counted as a hit or a miss, so that repeated lookups of a key
        count once. None while lookups are not counted.
        """
        self.may_write = False
        """Whether the running command or script may write, and so builds on what it reads."""
        self.too_large_error = (
            f"ERR the request is too large: a value can have at most {VALUE_BYTES_MAX} bytes; "
            "keep larger values in files, and store the file names instead"
        )
        self.view_number, self.time_ms = 0, api.node.time_ms(api.now())
        self.needs_commit = False
        self.floor = 0
        """While this node decides a request for the cluster, the timestamp that its writes must rank above."""
        self.is_deciding = False
        """Whether the running request is a decision, whose commit may also wait for the decider's backup."""
        self.buffers = BufferUsage()
        self.budget = RequestBudget(api.runtime, self.buffers)
        self.commit = GroupCommit()

    def refresh_view(self) -> None:
        """Update the cached cluster time, and make the databases resolve their keyspace names again.

        Both stay valid for the rest of the node's current input batch.
        """
        self.view_number += 1
        self.time_ms = self.api.node.time_ms(self.api.runtime.batch.now())

    @property
    def now_s(self) -> float:
        return trio.current_time()


class CommitWaiter(Protocol):
    """A connection with replies that wait for a `GroupCommit`."""

    def on_commit_done(self) -> None: ...


class GroupCommit:
    """The commit of all writes from one poll iteration, and the connections whose replies wait for it."""

    def __init__(self) -> None:
        self.error: RequestError | None = None
        self.is_done = False
        self.waiters: list[CommitWaiter] = []

    def on_outcome(self, outcome: Outcome) -> None:
        """Record the outcome of one write. An error fails every reply that waits for this commit."""
        if isinstance(outcome, RequestError):
            self.error = outcome

    def finish(self, outcome: Outcome) -> None:
        """Mark the commit as durable or failed, and let the waiting connections send their replies."""
        self.on_outcome(outcome)
        self.is_done = True
        for connection in self.waiters:
            connection.on_commit_done()
        self.waiters.clear()
