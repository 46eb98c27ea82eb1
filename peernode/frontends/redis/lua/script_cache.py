"""Compiles the Lua scripts that clients send, and caches them for EVALSHA."""

import re
from collections import OrderedDict
from hashlib import sha1
from typing import NamedTuple

from ..request_budget import RequestBudget, RequestStopped
from ..resp.encoder import CommandError, excerpt
from .process import LuaRunner

LOADED_BYTES_MAX = 16 << 20
LOADED_OVERHEAD_BYTES = 200
FLAGS = (b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys")
SHA_COMMANDS = ("evalsha", "evalsha_ro")
"""The commands that name a loaded script by its digest."""
TOKEN = re.compile(rb"\w+|[^\w\s]")
COMMENT = re.compile(rb"--[^\n]*")


class Script(NamedTuple):
    """A loaded script.

    `sha` is the SHA-1 of its text. `fingerprint` is the SHA-1 of its tokens, which does not depend on formatting.
    """

    sha: bytes
    text: bytes
    fingerprint: str
    may_write: bool


class ScriptCache:
    """A size-limited cache of the scripts that clients have sent most recently, by user and SHA-1."""

    def __init__(self, budget: RequestBudget) -> None:
        self.lua = LuaRunner(budget)
        self._loaded: OrderedDict[tuple[str, bytes], Script] = OrderedDict()
        self._bytes = 0

    def load(self, user: str, text: bytes) -> Script:
        """Compile and cache a script. Raises `CommandError` if it does not compile."""
        sha = sha1(text).hexdigest().encode()
        if (user, sha) not in self._loaded:
            flags = parse_shebang_flags(text)
            try:
                self.lua.compile(sha, text)
            except RequestStopped as stopped:
                raise killed_error(sha, stopped) from None
            self._loaded[user, sha] = Script(sha, text, script_fingerprint(text), b"no-writes" not in flags)
            self._bytes += len(text) + LOADED_OVERHEAD_BYTES
            while self._bytes > LOADED_BYTES_MAX:
                self._bytes -= len(self._loaded.popitem(last=False)[1].text) + LOADED_OVERHEAD_BYTES
        self._loaded.move_to_end((user, sha))
        return self._loaded[user, sha]

    def find(self, user: str, sha: bytes) -> Script | None:
        return self._loaded.get((user, sha.lower()))

    def clear(self, user: str) -> None:
        for key in [loaded for loaded in self._loaded if loaded[0] == user]:
            self._bytes -= len(self._loaded.pop(key).text) + LOADED_OVERHEAD_BYTES


def script_fingerprint(text: bytes) -> str:
    """Return the SHA-1 of a script's tokens, which ignores whitespace, comments and the style of quotes."""
    return sha1(b" ".join(TOKEN.findall(COMMENT.sub(b"", text).replace(b"'", b'"')))).hexdigest()


def parse_shebang_flags(text: bytes) -> list[bytes]:
    """Return the flags in a script's shebang line, such as `#!lua flags=no-writes`.

    Raises `CommandError` for an unknown engine, option or flag.
    """
    engine, *options = text.partition(b"\n")[0].split() if text.startswith(b"#!") else [b"#!lua"]
    if engine != b"#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {excerpt(engine)}")
    if other := [option for option in options if not option.startswith(b"flags=")]:
        raise CommandError(f"ERR Unknown lua shebang option: {excerpt(other[0])}")
    flags = [flag for option in options for flag in option.removeprefix(b"flags=").split(b",") if flag]
    if unknown := [flag for flag in flags if flag not in FLAGS]:
        raise CommandError(f"ERR Unexpected flag in script shebang: {excerpt(unknown[0])}")
    return flags


def killed_error(sha: bytes, stopped: RequestStopped) -> CommandError:
    """Return the error for a script that exceeded a limit.

    The message starts like Redis's SCRIPT KILL error, which clients recognize.
    """
    reason = f"the script was stopped and has changed nothing: {stopped}"
    return CommandError(f"ERR Script killed by user with SCRIPT KILL... ({reason}) script: {sha.decode()}")
