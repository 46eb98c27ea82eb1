"""The audit log: logins, denials, closed connections and administration. It never holds a value or password."""

from collections import Counter

import trio

from ...limits import AUDIT_ADDRESSES_MAX, AUDIT_INTERVAL_S, AUDIT_LINES_MAX
from ...runtime.runtime import Runtime

Fields = tuple[tuple[str, str], ...]
OVERFLOW: Fields = (("why", "too many different events to list them"),)


class AuditLog:
    """Writes the first occurrence of each event at once, and the number of its repetitions after an interval.

    Beyond `lines_max` different lines of one event in an interval, further ones are only counted. Each *source* has
    that many: a user who has logged in, or else an address.
    """

    def __init__(
        self, runtime: Runtime, interval_s: float = AUDIT_INTERVAL_S, lines_max: float = AUDIT_LINES_MAX
    ) -> None:
        self._runtime = runtime
        self._interval_s = interval_s
        self._lines_max = lines_max
        self._repetitions: dict[str, dict[Fields, Counter[Fields]]] = {}

    def audit(self, event: str, **fields: str) -> None:
        """Log an event without its empty fields. A flood of one event or source cannot displace the others."""
        if not self._repetitions:
            self._runtime.start_task(self._end_interval)
        sources = self._repetitions.setdefault(event, {})
        kind = "user" if fields.get("credential") else "address"
        source: Fields = ((kind, fields[kind]),) if fields.get(kind) else ()
        if kind == "address" and source not in sources and len(sources) >= AUDIT_ADDRESSES_MAX:
            source = ()
        counts = sources.setdefault(source, Counter())
        line = tuple((name, text) for name, text in fields.items() if text)
        if line in counts or len(counts) >= self._lines_max:
            counts[line if line in counts else source + OVERFLOW] += 1
        else:
            counts[line] = 0
            self._runtime.log.audit(event, **dict(line))

    async def _end_interval(self) -> None:
        try:
            await trio.sleep(self._interval_s)
        finally:
            repetitions, self._repetitions = self._repetitions, {}
            for event, sources in repetitions.items():
                for line, count in (counted for counts in sources.values() for counted in (+counts).items()):
                    self._runtime.log.audit(event, **dict(line), times=str(count))
