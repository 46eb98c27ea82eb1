"""Opens the listening Unix socket of a daemon or a tunnel."""

import os
import socket
import stat
from pathlib import Path

from ..limits import CLIENTS_MAX


def open_listener(path: Path) -> socket.socket:
    """Listen on a Unix socket at `path` with mode 0600, replacing a stale socket file.

    Raise `FileExistsError` if another daemon is listening at `path`, or if the file is not a socket.
    """
    _remove_stale(path)
    listener = socket.socket(socket.AF_UNIX)
    mask = os.umask(0o177)
    try:
        listener.bind(str(path))
    except OSError:
        listener.close()
        raise
    finally:
        os.umask(mask)
    # A large backlog: clients without our library fail immediately when it is full.
    listener.listen(CLIENTS_MAX)
    listener.setblocking(False)
    return listener


def _remove_stale(path: Path) -> None:
    """Remove a socket file on which no process is listening.

    Raise `FileExistsError` if a process is listening on it, or if the file is not a socket.
    """
    try:
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise FileExistsError(f"{path} already exists and is not a socket")
        with socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            probe.connect(str(path))
    except FileNotFoundError:
        return
    except ConnectionRefusedError:
        path.unlink(missing_ok=True)
        return
    raise FileExistsError(f"another daemon is listening at {path}")
