"""The command-line entry point, `python -m peernode`."""

import gc
import os
import sys

gc.disable()  # imports create no garbage, and collections during them take 5 ms


def reorder_import_path(path: list[str], stdlib_dir: str) -> None:
    """Move script directories to the end of the import path, so that a stray `json.py` cannot shadow a module.

    This affects entries before `stdlib_dir`, such as the working directory and PYTHONPATH. Directories that contain
    installed packages are not moved.
    """
    before = path[: path.index(stdlib_dir)] if stdlib_dir in path else []
    scripts = [directory for directory in before if not _is_library(directory)]
    path[:] = [*(directory for directory in path if directory not in scripts), *scripts]


def _is_library(directory: str) -> bool:
    try:
        return any(entry.name.endswith((".dist-info", ".egg-info")) for entry in os.scandir(directory or "."))
    except OSError:  # an archive, or a path that does not exist
        return True


reorder_import_path(sys.path, os.__file__.rpartition(os.sep)[0])

if any("--ticket" in argument or "://" in argument for argument in sys.argv):
    from .system.command_line import hide_secrets

    hide_secrets()  # before the slow imports, and before the fork leaves a copy

if os.getpid() == 1:
    from .system.pid1 import fork_under_init

    fork_under_init()

try:
    from .cli import main
except KeyboardInterrupt:  # Ctrl-C during the import
    raise SystemExit(130) from None

if __name__ == "__main__":
    main()
