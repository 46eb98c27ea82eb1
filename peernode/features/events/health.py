"""The finding of `health` about a responder that is too busy to take requests."""

from collections.abc import Iterator

from ...api.api import Api
from ...api.findings import problem
from ...responses import NodeFinding
from ...text.point_in_time import utc_time

REMEDY = "end its command or restart it; `peernode reply --kill-after` ends hung commands by itself"


def check_health(api: Api) -> Iterator[NodeFinding]:
    now_s = api.now().mono_s
    for topic, since_s in api.node.missed_requests(now_s):
        since = minute_text(api, round(1000 * (now_s - since_s)))
        text = f"the responder for `{topic}` has been busy since {since}, and has missed requests"
        yield problem("clients", f"{api.node.config.name} responder {topic}", text, REMEDY)


def minute_text(api: Api, ago_ms: int) -> str:
    """Format the time `ago_ms` before the current cluster time as a UTC timestamp, to the minute.

    The text has no spaces, because a leaf's status report replaces free-standing numbers with `#`.
    """
    return f"{utc_time(max(0, api.node.time_ms(api.now()) - ago_ms)):%Y-%m-%dT%H:%MZ}"
