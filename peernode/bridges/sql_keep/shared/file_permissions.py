"""Gives a standby the owner and permissions of the writer's file, so that the application can write it."""

import os
from contextlib import suppress
from typing import NamedTuple

from ....system.accounts import owner_id, owner_name

PERMISSIONS = 0o666
RECEIVED_PERMISSIONS = 0o644
"""The permissions that a receive-only copy takes from the writer's file. Only its owner may write it."""


class FileOwner(NamedTuple):
    """A file's user, group and permissions. A user or group without a name is given by its numeric id."""

    user: str
    group: str
    mode: int


def owner_of(status: os.stat_result) -> FileOwner:
    user, group = owner_name(status.st_uid, is_user=True), owner_name(status.st_gid, is_user=False)
    return FileOwner(user, group, status.st_mode & PERMISSIONS)


def assign_owner(file: int, owner: FileOwner) -> list[str]:
    """As root, replace the user root and the group root of an open file with those of `owner`.

    Any other user or group is the administrator's choice, and stays. Returns the names that this machine lacks.
    """
    if os.geteuid() != 0:
        return []
    status = os.fstat(file)
    uid = status.st_uid or owner_id(owner.user, is_user=True)
    gid = status.st_gid or owner_id(owner.group, is_user=False)
    wanted = max(uid, 0), max(gid, 0)  # an unknown user or group stays root
    if wanted != (status.st_uid, status.st_gid):
        try:
            os.fchown(file, *wanted)
        except OSError:  # a container or a file system without this user
            uid = gid = -1
        else:
            os.fchmod(file, owner.mode & PERMISSIONS)
    named = ((uid, f"user {owner.user}"), (gid, f"group {owner.group}"))
    return [name for number, name in named if number == -1]


def copy_owner(source: os.stat_result, file: int) -> None:
    """Give an open file the owner and permissions of another one, as far as this process may."""
    status = os.fstat(file)
    with suppress(OSError):
        if (status.st_uid, status.st_gid) != (source.st_uid, source.st_gid):
            os.fchown(file, source.st_uid, source.st_gid)
    with suppress(OSError):
        if status.st_mode != source.st_mode:
            os.fchmod(file, source.st_mode & PERMISSIONS)
