"""Runs `peernode sql` commands."""

import json
import os

from ...integration.cli.in_process import run_with_streams


def sql(*words, node="n2"):
    """Return the exit code of a `sql` command, and its JSON output or its error text."""
    code, out, err = run_with_streams(
        ("--node", node, "--json", "sql", *map(str, words)), b"", dict(os.environ)
    )
    return code, json.loads(out) if out else err
