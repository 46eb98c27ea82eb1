"""Gives a standby the owner and permissions of the writer's file, so that the application can write it."""

from __future__ import annotations

import grp
import os
import pwd
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

PERMISSIONS = 0o666
RECEIVED_PERMISSIONS = 0o644
"""The permissions that a receive-only copy takes from the writer's file. Only its owner may write it."""


class FileOwner(NamedTuple):
    """A file's user, group and permissions. A user or group without a name is given by its numeric id."""

    user: str
    group: str
    mode: int


def owner_of(status: os.stat_result) -> FileOwner:
    user, group = str(status.st_uid), str(status.st_gid)
    with suppress(KeyError):
        user = pwd.getpwuid(status.st_uid).pw_name
    with suppress(KeyError):
        group = grp.getgrgid(status.st_gid).gr_name
    return FileOwner(user, group, status.st_mode & PERMISSIONS)


def assign_owner(file: int, owner: FileOwner) -> list[str]:
    """As root, replace the user root and the group root of an open file with those of `owner`.

    Any other user or group is the administrator's choice, and stays. Returns the names that this machine lacks.
    """
    if os.geteuid() != 0:
        return []
    status = os.fstat(file)
    uid = status.st_uid or owner_id(owner.user, lambda name: pwd.getpwnam(name).pw_uid)
    gid = status.st_gid or owner_id(owner.group, lambda name: grp.getgrnam(name).gr_gid)
    if (uid or 0, gid or 0) != (status.st_uid, status.st_gid):
        try:
            os.fchown(file, uid or 0, gid or 0)
        except OSError:  # a container or a file system without this user
            uid = gid = None
        else:
            os.fchmod(file, owner.mode & PERMISSIONS)
    named = ((uid, f"user {owner.user}"), (gid, f"group {owner.group}"))
    return [name for number, name in named if number is None]


def copy_owner(source: os.stat_result, file: int) -> None:
    """Give an open file the owner and permissions of another one, as far as this process may."""
    status = os.fstat(file)
    with suppress(OSError):
        if (status.st_uid, status.st_gid) != (source.st_uid, source.st_gid):
            os.fchown(file, source.st_uid, source.st_gid)
    with suppress(OSError):
        if status.st_mode != source.st_mode:
            os.fchmod(file, source.st_mode & PERMISSIONS)


def owner_id(name: str, look_up: Callable[[str], int]) -> int | None:
    try:
        return look_up(name)
    except (KeyError, ValueError):
        return int(name) if name.isdecimal() and len(name) < 10 else None
