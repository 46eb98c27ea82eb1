"""Reads the command line of a unit."""

import re
import shlex


def words_of(line: str) -> list[str]:
    """Split a line into words as systemd does; see "Command lines" in systemd.service(5)."""
    assert not re.search(r"[%$]", line.replace("%%", "").replace("$$", "")), "systemd would replace that"
    words = (word.strip('"').replace("%%", "%").replace("$$", "$") for word in shlex.split(line, posix=False))
    return [word.encode().decode("unicode_escape").encode("latin-1").decode() for word in words]
