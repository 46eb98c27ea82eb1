"""Lets `--timeout` decide how long a node waits until the other members have confirmed a change."""

from __future__ import annotations

from typing import Any

from ..client import Client, PeernodeError
from ..text import legacy
from .global_options import Context

WAIT_SHARE = 0.8
"""The part of `--timeout` that the node spends waiting for other members. The rest is left for its response."""


def confirmation_wait_ms(context: Context) -> int:
    return max(1, round(context.timeout_s * 1000 * WAIT_SHARE))


def call_confirmed(context: Context, node: Client, method: str, **params: object) -> dict[str, Any]:
    """Call a method with `wait_ms`. If an older daemon rejects that parameter, call it without, and warn."""
    try:
        return dict(node.call(method, **params, wait_ms=confirmation_wait_ms(context)))
    except PeernodeError as error:
        if not legacy.rejects_parameter(error.code, error.message, "wait_ms"):
            raise
    response = dict(node.call(method, **params))
    context.note(
        "warning: this node's version does not check that the other members have received the change"
    )
    return response
