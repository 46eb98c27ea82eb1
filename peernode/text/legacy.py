"""Interprets the messages of version 0.4 and earlier, which lack the fields that now state their kind.

This is the only module that decides by the wording of peernode's own messages. The phrases here are those of the
releases, so they must stay as they are when a current message is reworded. Callers use a message's fields if it has
them.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from ..responses import DialFailureKind


class LegacyProblem(NamedTuple):
    """The facts in a sentence of `health` or `doctor`.

    `subject` is what remains without the evidence, which differs between the members that report the problem.
    `bridge` is the command of the bridge that has the problem.
    """

    subject: str
    bridge: str | None
    names_corrupt_key: bool


class LegacyLoss(NamedTuple):
    """The facts in a line of the file `losses`."""

    description: str
    is_rollback: bool
    is_recoverable: bool


def parse_problem(text: str) -> LegacyProblem:
    bridge = text[1:].partition("`: ")[0] if text.startswith("`") else None
    return LegacyProblem(text.partition(": ")[0], bridge, text.startswith("entries are corrupt on disk"))


def counts_omitted_bridge_problems(text: str) -> bool:
    return re.match(r"the file and SQL sync bridges have \d+ more problems", text) is not None


def parse_loss(line: str) -> LegacyLoss:
    return LegacyLoss(
        description=line.partition(": ")[2],
        is_rollback="gone from the store" in line,
        is_recoverable=line.endswith("; this node can recover only the data that other members hold"),
    )


def dial_failure_kind(reason: str) -> DialFailureKind:
    """Classify a non-empty value of `dials` in a report for `doctor`."""
    if not reason.startswith("connected"):
        return "other"
    return "handshake_timeout" if "no HELLO within" in reason else "handshake_failed"


def rejects_parameter(code: str, message: str, name: str) -> bool:
    """Return whether an error says that the daemon does not know the parameter `name`."""
    return code == "invalid" and f"unknown field `{name}" in message


def is_unknown_service(message: str) -> bool:
    """Return whether an error says that the member which holds a shard lacks the service that was called."""
    return message == "nothing was done: the member that holds the shard does not understand the request"


def has_just_started(message: str) -> bool:
    """Return whether an error says that the node has not synced since its start."""
    return "has just started" in message


def lacks_ticket(message: str) -> bool:
    """Return whether a refusal to join says that the member does not know the ticket."""
    return "no such ticket" in message and not message.endswith("it was revoked or has expired")


def is_ticket_for_node(message: str) -> bool:
    """Return whether the refusal of a client says that its ticket is one for a node."""
    return "this ticket is for a node" in message


def hold_kind(reason: str) -> str:
    """Return the kind of a sentence that `sql sync` has stored with a held row, or any other reason unchanged."""
    if reason.startswith("it has returned to an earlier content without a trigger"):
        return "reverted"
    return "vanished" if reason.startswith("it disappeared without a DELETE that a trigger saw") else reason


MEMBER_TROUBLE = "this leaf may miss changes, because its member"
"""The prefix of those problems in a leaf's status report that concern the member it connects to.

Status reports carry problems only as text, so the prefix must not change.
"""


def is_member_trouble(problem: str) -> bool:
    """Return whether a problem in a leaf's status report concerns the member it connects to, and not the leaf."""
    return problem.startswith(MEMBER_TROUBLE)


MEMBER_CLOCK_ADVICE = "check the member's clock first"
"""Ends the problem of a leaf whose synchronized clock differs from its member's time. It must not change either."""


def blames_member_clock(problem: str) -> bool:
    """Return whether a problem in a leaf's status report says that a time service contradicts the cluster's time."""
    return problem.endswith(MEMBER_CLOCK_ADVICE)
