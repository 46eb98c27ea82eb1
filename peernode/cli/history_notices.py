"""Makes a person's writes keep the values that they replace, and says what was not kept."""

from collections import Counter
from collections.abc import Mapping

import click

from ..client import Client
from ..client.calls import requests
from ..client.transport.channel import Channel
from .global_options import Context

NO_HISTORY = click.option(
    "--no-history", is_flag=True, help="Do not keep the replaced values for `kv recover`."
)


def keeps_history(daemon: Client | Channel, *, no_history: bool) -> bool | None:
    """Return the parameter `history` of a command's writes. A daemon of 1.0 does not know it."""
    if no_history:
        return None
    info = daemon.call(requests.info()) if isinstance(daemon, Channel) else daemon.call("api.info")
    return "kv.history" in info["methods"] or None


def history_warnings(counts: Mapping[str, int] | None) -> list[str]:
    """Describe the losses in the field `history` of a response, or in the sum of several."""
    missed, evicted = (Counter(counts)[name] for name in ("missed", "evicted"))
    return [
        *([f"{missed} of the replaced values could not be kept in the history"] if missed else []),
        *([f"the history is full, so its {evicted} oldest values were dropped"] if evicted else []),
    ]


def report_history(context: Context, counts: Mapping[str, int] | None) -> None:
    for warning in history_warnings(counts):
        context.note(warning)
