"""The phrases by which members and leaves recognize each other's messages.

These messages travel only as text, so the phrases are part of the protocol. They must stay as they are when the rest
of a message is reworded.
"""

MEMBER_TROUBLE = "this leaf may miss changes, because its member"
"""The prefix of those problems in a leaf's status report that concern the member it connects to."""


def is_member_trouble(problem: str) -> bool:
    """Return whether a problem in a leaf's status report concerns the member it connects to, and not the leaf."""
    return problem.startswith(MEMBER_TROUBLE)


MEMBER_CLOCK_ADVICE = "check the member's clock first"
"""Ends the problem of a leaf whose synchronized clock differs from its member's time."""


def blames_member_clock(problem: str) -> bool:
    """Return whether a problem in a leaf's status report says that a time service contradicts the cluster's time."""
    return problem.endswith(MEMBER_CLOCK_ADVICE)


def is_ticket_for_node(message: str) -> bool:
    """Return whether the refusal of a client says that its ticket is one for a node."""
    return "this ticket is for a node" in message
