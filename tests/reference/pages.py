"""The generated pages, each with the function that returns its text."""

from . import commands, limits, log_events, rpc

PAGES = {
    "docs/reference/cli.md": commands.text,
    "docs/reference/limits.md": limits.text,
    "docs/reference/log-events.md": log_events.text,
    rpc.PATH: rpc.text,
}
