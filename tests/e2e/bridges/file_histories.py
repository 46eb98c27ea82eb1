"""Reads the history of a synchronized directory."""

import json

FILES = {"a": "a", "b": "b", "sub/c": "c", "sub/deep/d": "d"}


def on_n2(pair, command, *words, code=0, root=None):
    """Run a `files` command for the second directory, and return its JSON output."""
    result = pair.bridges.command("files", command, root or pair.two, *words, "--json", node="n2")
    assert result.returncode == code, result
    return json.loads(result.stdout or result.stderr)


def history(pair, *words):
    return [(it["path"], it["change"], it["node"]) for it in on_n2(pair, "history", *words)]
