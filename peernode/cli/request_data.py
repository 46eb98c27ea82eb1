"""Reads the data of `peernode request` from a file, and hands a request to a shell as a script.

A shell that reads its script from standard input shares that input with the script's commands. One that reads it,
such as `ssh` or `apt-get`, would swallow the rest of the script, and the shell would still exit with 0.
"""

import os
import re
import select
import stat
import sys
from codecs import BOM_UTF8
from contextlib import suppress
from pathlib import Path

import click

from ..client.errors import PeernodeError
from ..client.limits import VALUE_BYTES_MAX
from ..text.pasted_input import NotUtf8Error, as_utf8

SHELLS = {"sh", "ash", "dash", "bash", "ksh", "zsh"}
SHELL_FLAGS = re.compile(r"-[aefuvxl]+|-s")
"""Matches the options with which a shell still reads its script from standard input, and which take no value."""


def read_data(path: str) -> bytes:
    """Return the content of a file, or of standard input for `-`. A script is passed through `plain_script`.

    Raises `PeernodeError` if the file is unreadable, empty or too large, and `NotUtf8Error` for a script in UTF-16.
    """
    name = "standard input" if path == "-" else path
    try:
        with click.open_file(path, "rb") as file:
            data: bytes = file.read(VALUE_BYTES_MAX + 1)
    except OSError as error:
        raise PeernodeError(f"cannot read {name}: {error.strerror}", code="invalid") from None
    if not data:
        raise PeernodeError(f"{name} is empty, so nothing was sent", code="invalid")
    if len(data) > VALUE_BYTES_MAX:
        text = f"{name} has more than {VALUE_BYTES_MAX} bytes, the limit of a request, so nothing was sent"
        hint = "distribute it with `peernode files`, and send a request that names it"
        raise PeernodeError(text, code="too_large", hint=hint)
    is_script = path.endswith(".sh") or data.removeprefix(BOM_UTF8).startswith(b"#!")
    return plain_script(data) if is_script else data


def plain_script(data: bytes) -> bytes:
    """Undo what a Windows editor does to a script: a byte order mark, and CRLF at the end of its first line.

    If the first line ends with a bare line feed, later carriage returns are the script's own data, and stay.
    Raises `NotUtf8Error`.
    """
    data = as_utf8(data)
    return data.replace(b"\r\n", b"\n") if data.partition(b"\n")[0].endswith(b"\r") else data


def has_unread_input(*, counts_pipe: bool) -> bool:
    """Return whether standard input is a file with unread content or, with `counts_pipe`, a pipe that has data."""
    with suppress(OSError):
        status = os.fstat(fd := sys.stdin.fileno())
        if stat.S_ISREG(status.st_mode):
            return status.st_size > os.lseek(fd, 0, os.SEEK_CUR)
        if counts_pipe and stat.S_ISFIFO(status.st_mode):
            poll = select.poll()
            poll.register(fd, select.POLLIN)
            return any(events & select.POLLIN for _, events in poll.poll(0))
    return False


def invocation(command: list[str], data: bytes) -> tuple[list[str], bytes]:
    """Return the command line and the standard input with which to handle a request.

    If `command` is a shell that would read its script from standard input, it is changed to read the whole script
    before it runs any of it. A script in UTF-16 is replaced by one that fails with the reason.
    """
    if Path(command[0]).name in SHELLS and all(map(SHELL_FLAGS.fullmatch, command[1:])):
        try:
            script = plain_script(data)
        except NotUtf8Error as error:
            script = f"echo 'the script is {error}' >&2; exit 126".encode()
        return [*(word for word in command if word != "-s"), "-c", 'eval "$(cat || echo "exit $?")"'], script
    return command, data
