"""Builds the findings that `health` and `doctor` report."""

from __future__ import annotations

from ...responses import NodeFinding


def problem(check: str, about: str, text: str, remedy: str = "") -> NodeFinding:
    """Build a finding for something that is broken. `check` is its category and `about` its subject."""
    return {"check": check, "about": about, "text": text, "mend": remedy, "level": "problem"}


def warning(check: str, about: str, text: str, remedy: str = "") -> NodeFinding:
    """Build a warning-level finding, for a condition that is not yet harmful or may be intentional."""
    return {**problem(check, about, text, remedy), "level": "warning"}
