"""Converts the target of a symbolic link to a form that is valid on every machine.

The directory can have a different path on each machine, so the cluster stores only relative targets that stay inside
it. A link that reaches the inside in another way, such as by an absolute path, is sent in that form and is not
modified on the machine that has it.
"""

import os
import posixpath
import stat

from ..path_versions import may_escape

LINKS_FOLLOWED_MAX = 40
"""The maximum number of symbolic links followed in one target, as in Linux; see path_resolution(7)."""


class UnportableLink(ValueError):
    """A symbolic link cannot be replicated. The message gives the reason."""


def portable_target(root: bytes, path: bytes, target: bytes) -> bytes:
    """Return the target to store for the link at `path` in the directory `root`, which is a resolved path.

    Links outside of the directory are followed, because other machines may lack them. Links inside it are kept in the
    result, so that a link through `current` still follows when `current` changes.
    """
    if not may_escape(path, target):
        return target
    parent = posixpath.dirname(b"/" + path)
    location, root_stat = posixpath.normpath(posixpath.join(root, parent[1:])), os.stat(root)  # noqa: PTH116
    remaining: list[bytes] = []
    followed = 0
    while True:
        if target:
            location = b"/" if target.startswith(b"/") else location
            remaining += [part for part in reversed(target.split(b"/")) if part not in (b"", b".")]
            target = b""
        is_inside = (location + b"/").startswith(root + b"/")
        if not remaining:
            if not is_inside:
                raise UnportableLink(
                    f"the path is a link to {os.fsdecode(location)}, which is outside of the directory"
                )
            return posixpath.relpath(location[len(root) :] or b"/", parent)
        name = remaining.pop()
        if name == b"..":
            if is_inside and not is_plain_directory(location):
                raise UnportableLink(
                    f"the link's target has `..` after {os.fsdecode(location)}, "
                    "which is not a directory or is reached through "
                    "a link; write the target without that `..`"
                )
            location = posixpath.dirname(location)
            continue
        location = posixpath.join(location, name)
        if is_inside:
            continue
        try:
            status = os.lstat(location)
        except OSError as error:
            text = (
                f"the link's target leads to {os.fsdecode(location)}, "
                f"which is outside of the directory ({error.strerror})"
            )
            raise UnportableLink(text) from None
        if os.path.samestat(status, root_stat):  # the root may be reached through a bind mount
            location = root
        elif stat.S_ISLNK(status.st_mode):
            if (followed := followed + 1) > LINKS_FOLLOWED_MAX:
                raise UnportableLink(
                    "the link's target leads through a loop of links outside of the directory"
                )
            location, target = posixpath.dirname(location), os.readlink(location)  # noqa: PTH115


def is_plain_directory(location: bytes) -> bool:
    return os.path.isdir(location) and os.path.realpath(location) == location  # noqa: PTH112
