"""The caution that follows a suggested grant for a site."""

from __future__ import annotations


def grant_warning(level: str) -> str:
    """Return a shell comment that says when a site may be granted a level, which is "read" or "write"."""
    if level == "read":
        return "# only if these keys hold nothing private to another site"
    return "# only if no other site uses these keys"
