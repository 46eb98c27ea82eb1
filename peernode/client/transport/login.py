"""Finds a client's password, with which each new connection logs in.

A client sends nothing else until the login has succeeded. After a failed login, a pipelined request would run with
the rights that the connection had before, which may be those of the socket's owner.
"""

import os
import re
from codecs import BOM_UTF8
from pathlib import Path
from typing import Literal

from ...text.file_names import find_mistake, path_variable
from ..errors import PeernodeError, TimedOut
from ..limits import PASSWORD_FILE_BYTES_MAX

LOGIN_METHOD = "auth.login"
PASSWORD_FILE_VARIABLE = "PEERNODE_PASSWORD_FILE"
MISTAKEN_VARIABLE = re.compile(
    r"\W*PEERNODE[_-]*(PASS|PASSWD|PASSWORD|PWD)[_-]*(FILE|PATH)?\s*", re.IGNORECASE
)
FILE_HINT = "the path of a file that holds only a password from: peernode user password NAME"

Password = str | Literal[False] | None
"""A user's password. None reads it from the file in PEERNODE_PASSWORD_FILE, if that is set. False never logs in."""


def login_params(password: Password) -> dict[str, bytes] | None:
    """Return the parameters of `auth.login`, or None if there is no password. Raises `PeernodeError`.

    The file is read at each call, so that a running client picks up a rotated password.
    """
    if password is None:
        path = password_file()
        return None if path is None else {"password": read_password(path)}
    return None if password is False else {"password": os.fsencode(password).strip()}


def password_file() -> str | None:
    """Return the path in PEERNODE_PASSWORD_FILE, or None if the environment asks for no login.

    Raises `PeernodeError` if it asks for one in a wrong way, because the client would get the owner's rights.
    """
    if text := os.environ.get(PASSWORD_FILE_VARIABLE):
        path = path_variable(PASSWORD_FILE_VARIABLE) or text
        if mistake := find_mistake(path):
            raise PeernodeError(f"{PASSWORD_FILE_VARIABLE}: {mistake}", code="invalid")
        return path
    for name in filter(MISTAKEN_VARIABLE.fullmatch, os.environ):
        if os.environ[name]:
            raise PeernodeError(
                f"the environment variable {name!r} is set, but clients log in only with {PASSWORD_FILE_VARIABLE}",
                code="invalid",
                hint=f"unset it, or set {PASSWORD_FILE_VARIABLE} to {FILE_HINT}",
            )
    return None


def check_login(response: object) -> None:
    """Raise `PeernodeError` unless `response` reports a successful login."""
    if isinstance(response, PeernodeError):
        raise response


def login_timeout_error(path: Path, timeout_s: float) -> TimedOut:
    text = f"the daemon at {path} did not respond to the login within {timeout_s:g} s"
    return TimedOut(text, hint="the daemon is paused or overloaded; the request was not sent", retryable=True)


def read_password(
    path: str, source: str = PASSWORD_FILE_VARIABLE, hint: str = f"set it to {FILE_HINT}"
) -> bytes:
    """Read the password file that `source` names. Errors leave out the path, which may be a password by mistake."""
    try:
        with Path(os.path.expanduser(path)).open("rb") as file:  # noqa: PTH111 (`Path` raises for an unknown user)
            content = file.read(PASSWORD_FILE_BYTES_MAX + 1)
    except OSError as error:
        if error.errno is None:  # raised by a signal handler
            raise
        text = f"cannot read the file that {source} names: {error.strerror}"
        raise PeernodeError(text, code="invalid", hint=hint) from None
    is_too_long = len(content) > PASSWORD_FILE_BYTES_MAX
    lines = content.removeprefix(BOM_UTF8).strip().splitlines()
    if len(lines) != 1 or b"\0" in content or is_too_long:
        problem = "is not one short line of UTF-8 text" if lines else "is empty"
        if len(lines) > 1 and lines[0].startswith(b"#"):
            problem += ": it begins with a comment"
        elif b"\0" in content:
            hint = "save it as UTF-8, for example with: iconv -f UTF-16 -t UTF-8"
        raise PeernodeError(f"the file that {source} names {problem}", code="invalid", hint=hint)
    return lines[0]
