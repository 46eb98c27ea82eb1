"""Removes secrets from this process's command line, which `ps` shows to all users."""

import re
from contextlib import suppress
from pathlib import Path

from ..text.url_passwords import URL_PASSWORD

TICKET = re.compile(r"(?<=\0--ticket[\0=])[^\0]+")
ARG_START_FIELD = 45
"""The position of the command line's address in /proc/PID/stat, after the program's name. See proc_pid_stat(5)."""


def hide_secrets() -> None:
    """Overwrite tickets and the passwords of URLs, where /proc allows it. `sys.argv` is a copy, and keeps them."""
    with suppress(OSError):
        shown = Path("/proc/self/cmdline").read_bytes().decode("latin-1")  # one character for each byte
        arguments = TICKET.sub(_mask, shown).split("\0")
        masked = "\0".join(URL_PASSWORD.sub(_mask, argument) for argument in arguments)
        if masked != shown:
            fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
            with Path("/proc/self/mem").open("r+b") as memory:
                memory.seek(int(fields[ARG_START_FIELD]))
                memory.write(masked.encode("latin-1"))


def _mask(match: re.Match[str]) -> str:
    """Replace all but the groups at the start of a match, and keep its length."""
    return "".join(match.groups("")).ljust(len(match[0]), "x")
