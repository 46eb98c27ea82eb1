"""The reasons why a row is held back from synchronization, as the column `_pn_rows.held` stores them.

A reason on which a later decision depends is stored as its kind. The others are stored as sentences.
"""

from ...migrations.sql_sync import hold_kind

REVERTED, VANISHED = "reverted", "vanished"
EXPLANATIONS = {
    REVERTED: (
        "it has returned to an earlier content without a trigger, as in a restore: "
        "`peernode sql verify --repair` takes the cluster's row, and an UPDATE of this row sends it"
    ),
    VANISHED: (
        "it disappeared without a DELETE that a trigger saw, possibly by accident: "
        "`peernode sql verify --repair` brings it back, and a DELETE after that removes it everywhere"
    ),
}


def explain(reason: str) -> str:
    """Return the sentence that tells a user why a row is held."""
    return EXPLANATIONS.get(reason, reason)


def is_repairable(reason: str) -> bool:
    """Return whether `sql verify --repair` releases a row that is held for this reason."""
    return hold_kind(reason) in (REVERTED, VANISHED)
