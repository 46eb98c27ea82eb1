"""The warning of a member's `health` and `doctor` about sites that have had a problem for long."""

from collections.abc import Iterable

from .leaves import Leaf

LASTING_MINUTES = 10
"""How many minutes a site must have had a problem before `health` warns. A reboot takes less."""


def site_warning(leaves: Iterable[Leaf]) -> str:
    """Return the `health` warning about sites with lasting problems, or "" if there are none."""
    count = sum(leaf["problem_ms"] >= 60_000 * LASTING_MINUTES for leaf in leaves)
    if not count:
        return ""
    return (
        f"{count} {'site has' if count == 1 else 'sites have'} been away or had a problem for more than "
        f"{LASTING_MINUTES} min; see: peernode leaf list --problems {LASTING_MINUTES}m"
    )
