"""The port for clients of Redis, as the options of `run` want it."""

from __future__ import annotations

from pathlib import Path

from ..faces.redis.setup import DEFAULT_PORT, Setup, open_listener
from ..net.address import join_address, split_address
from ..options import RunOptions
from ..pasted import as_utf8
from .last_words import StartError
from .telling import say

LOOPBACK = ("localhost", "::1")
PASSWORD_BYTES_MAX = 1024
PASSWORD_FILE_BYTES_MAX = 16 * PASSWORD_BYTES_MAX


def open_redis(options: RunOptions) -> Setup | None:
    """Open it; None: nobody asked for it. Raises StartError."""
    if options.redis is None:
        if options.redis_password_file is not None or options.redis_databases or options.redis_locks:
            raise StartError("--redis is missing", "add it to serve clients of Redis", code=2)
        return None
    try:
        host, port = split_address(options.redis, DEFAULT_PORT)
    except ValueError as error:
        raise StartError(f"--redis: {error}", code=2) from None
    password = None
    if options.redis_password_file is not None:
        password = read_password(options.redis_password_file)
    elif host not in LOOPBACK and not host.startswith("127."):
        text = f"--redis {options.redis}: other machines reach that, and there is no password"
        raise StartError(text, "add --redis-password-file F, or listen on 127.0.0.1", code=2)
    try:
        listener = open_listener(host, port)
    except OSError as error:
        hint = "another program listens there, perhaps Redis; name a free port: --redis 127.0.0.1:6380"
        raise StartError(f"cannot listen on {join_address(host, port)}: {error.strerror}", hint) from None
    return Setup(listener, password, options.redis_databases, options.redis_locks)


def read_password(path: Path) -> bytes:
    """The first line of a file. Raises StartError."""
    try:
        with path.open("rb") as file:
            password, *_ = as_utf8(file.read(PASSWORD_FILE_BYTES_MAX)).splitlines() or [b""]
    except OSError as error:
        raise StartError(f"--redis-password-file {path}: {error.strerror}", code=2) from None
    if not 0 < len(password) <= PASSWORD_BYTES_MAX:
        raise StartError(
            f"{path} has no password in its first line, of at most {PASSWORD_BYTES_MAX} bytes", code=2
        )
    if password != password.strip():
        say(f"hint: the password in {path} begins or ends with a blank, which clients have to send, too")
    return password
