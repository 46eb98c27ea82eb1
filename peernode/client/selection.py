"""The state of a request to selected members, which the blocking and the async client share.

The request has its own connection, and closing that connection ends the request.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from .answers import MemberResult, MemberResults, Notice
from .calls.requests import TIMEOUT_S, Bytes, RpcRequest, milliseconds
from .errors import NoDaemon, PeernodeError, TimedOut


class SelectionState:
    """The results of a request so far, and the members that lack one. `wait_s` is the timeout for the next result."""

    may_lack_peers = False

    def __init__(
        self,
        topic: str,
        data: Bytes,
        to: str | Iterable[str] | None,
        tags: Mapping[str, str] | None,
        everyone: bool,
        batch: int | None,
        timeout_s: float,
        *,
        skip_away: bool,
    ) -> None:
        names = None if to is None else [to] if isinstance(to, str) else list(to)
        selection = {
            "to": names,
            "tags": None if tags is None else dict(tags),
            "all": everyone,
            "batch": batch,
            "skip_away": skip_away or None,
        }
        self._params = {"topic": topic, "data": data, "timeout_ms": milliseconds(timeout_s), **selection}
        self.wait_s = timeout_s + TIMEOUT_S
        self.remaining: list[str] = []
        self._unasked: list[str] = []
        self._ungranted: list[str] = []
        self._positions: dict[str, int] = {}
        self._results: list[MemberResult] = []

    @property
    def results(self) -> MemberResults:
        """The results in the order of the selection."""
        ordered = sorted(self._results, key=lambda result: self._positions[result.member])
        return MemberResults(ordered, self._unasked, self._ungranted)

    def request(self) -> RpcRequest[dict[str, Any]]:
        return RpcRequest("event.request", self._params | {"stream": True})

    def on_subscribed(self, response: dict[str, Any]) -> None:
        self.remaining, self._unasked = response["members"], response.get("unasked", [])
        self._ungranted = response.get("ungranted", [])
        self._positions = {name: position for position, name in enumerate(self.remaining)}

    def on_notification(self, notice: Notice) -> MemberResult:
        result = MemberResult(
            **{name: notice.params[name] for name in MemberResult._fields if name in notice.params}
        )
        self.remaining.remove(result.member)
        self._results.append(result)
        return result

    def lost_error(self, *, is_timeout: bool) -> PeernodeError:
        """Return the error for a daemon that has stopped reporting. The request is never sent again."""
        cause = "does not respond" if is_timeout else "has closed the connection"
        return (TimedOut if is_timeout else NoDaemon)(
            f"the daemon {cause}, so there is no result for: {', '.join(self.remaining)}",
            hint="the request has ended, but some of these members may have started it",
            details={"unknown": self.remaining},
        )
