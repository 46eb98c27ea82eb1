"""The warning that is printed with a suggested command that grants a site access to keys."""


def grant_warning(level: str) -> str:
    """Return a shell comment that says when it is safe to grant a site "read" or "write" access (`level`)."""
    if level == "read":
        return "# only if these keys hold nothing private to another site"
    return "# only if no other site uses these keys"
