"""Translates between the names and the numeric ids of this machine's users and groups."""

import grp
import pwd


def owner_name(numeric_id: int, *, is_user: bool) -> str:
    """Return the name of a user or group, or its numeric id as text if it has no name."""
    try:
        return pwd.getpwuid(numeric_id).pw_name if is_user else grp.getgrgid(numeric_id).gr_name
    except KeyError:
        return str(numeric_id)


def owner_id(name: str, *, is_user: bool) -> int:
    """Return the numeric id of a user or group name, or -1 if it is unknown."""
    try:
        return pwd.getpwnam(name).pw_uid if is_user else grp.getgrnam(name).gr_gid
    except KeyError, ValueError:
        return int(name) if name.isdecimal() and len(name) < 10 else -1
