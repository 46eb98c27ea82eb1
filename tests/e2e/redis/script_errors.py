"""The error of a script that was stopped."""

from __future__ import annotations

KILLED = b"-ERR Script killed by user with SCRIPT KILL..."
