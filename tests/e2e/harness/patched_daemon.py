"""Monkey-patches a real daemon, to inject faults that cannot be caused from outside the process."""

import ast
import sys

PAUSE_GC = "import gc\ngc.disable()\n"
"""Code that speeds up imports as `peernode.__main__` does. The CLI enables the collector again."""

RUN = """
import sys
from peernode.cli import main
main(sys.argv[5:])
"""
"""Code that runs the CLI after a patch. It skips the `python -P -m peernode` that follows the prefix."""

ONE_GIB = "import resource\nresource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))"
"""Code that limits the daemon's address space."""

SAME_INODES = "from peernode.runtime.data_dir import DataDir\nDataDir.location_id = lambda self: b'card'"
"""Code that hides copies of a data directory from the daemon, as copying a whole disk does."""


def patched(code: str) -> tuple[str, ...]:
    """Return a prefix for `Daemon.start` or `Daemon.launch` that first runs `code` in the daemon's process."""
    return (sys.executable, "-P", "-c", PAUSE_GC + _require_patched_attributes(code) + RUN)


def _require_patched_attributes(code: str) -> str:
    """Rewrite `code` to read each attribute before assigning it, so that patching a missing name fails."""
    lines = []
    for statement in ast.parse(code).body:
        targets = statement.targets if isinstance(statement, ast.Assign) else []
        lines += [ast.unparse(it) for it in targets if isinstance(it, ast.Attribute)]
        lines.append(ast.unparse(statement))
    return "\n".join(lines)
