"""Builds the findings that `health` and `doctor` report.

A user who may not read all keys sees a finding only if it is declared public, which promises that it can never
contain a key. Otherwise that user sees a summary. See access/redaction.py.
"""

from ..responses import NodeFinding

CORRUPT_ENTRIES = "entries are corrupt on disk"
"""The summary of the findings that name a corrupt key."""


def problem(
    check: str, about: str, text: str, remedy: str = "", *, is_public: bool = False, summary: str = ""
) -> NodeFinding:
    """Build a finding for something that is broken. `check` is its category and `about` its subject."""
    return {
        "check": check,
        "about": about,
        "text": text,
        "mend": remedy,
        "level": "problem",
        "summary": None if is_public else summary or f"the check `{check}` has a finding",
    }


def warning(check: str, about: str, text: str, remedy: str = "", *, is_public: bool = False) -> NodeFinding:
    """Build a warning-level finding, for a condition that is not yet harmful or may be intentional."""
    return {**problem(check, about, text, remedy, is_public=is_public), "level": "warning"}


def bridge_problem(command: str, description: str) -> NodeFinding:
    """Build a finding about one bridge. It is not public, because the names of files and rows are keys."""
    text = bridge_prefix(command) + description
    return {**problem("bridges", text, text, summary=bridge_summary(command)), "bridge": command}


def bridge_summary(command: str) -> str:
    return f"{bridge_prefix(command)}the command has a problem"


def bridge_prefix(command: str) -> str:
    return f"`{command}`: "
