"""Maps the `--subdirectory` of `peernode files` to a key prefix, and checks that a leaf has a grant for it.

With `--subdirectory`, `peernode files` puts a prefix, the subdirectory's path and a slash, before each key that it
reads. That includes the key that records the newest forgotten delete (see bridges/forgotten_deletes.py), so a grant
of the prefix is all that a leaf needs.
"""

import os
import shlex
import unicodedata

from ...client import Client, Conflict, NotAllowed, NotFound, PeernodeError
from ..version_store import is_refusal_of_leaf
from .path_versions import PATH_BYTES_MAX, is_safe_path, parents_of


def normal_subdirectory(text: str) -> str:
    """Normalize a path that the user entered, by removing `.` components and outer or repeated slashes.

    Raises ValueError if the result is too long, or is not a path below the synchronized directory.
    """
    name = "/".join(part for part in text.split("/") if part not in ("", "."))
    if not is_safe_path(path := os.fsencode(name)) or len(path) > PATH_BYTES_MAX:
        raise ValueError(f"{text!r} is no path below the top of the shared directory, such as shop17 or a/b")
    return name


def prefix_of(subdirectory: str) -> bytes:
    """Return the key prefix of a subdirectory's files. It is empty for "", the whole directory."""
    return os.fsencode(subdirectory) + b"/" if subdirectory else b""


def find_subdirectory(node: Client, keyspace: str, typed: str) -> str:
    """Return the Unicode normalization of a subdirectory's name that this node may read, preferably one with keys.

    The name as the user `typed` it is tried first, then NFC and NFD. Raises PeernodeError if no form is granted, or
    if a leaf's grant lacks the final slash, and so also covers other names with the same beginning.
    """
    forms = dict.fromkeys([typed, unicodedata.normalize("NFC", typed), unicodedata.normalize("NFD", typed)])
    refusals = {name: _refusal(node, keyspace, prefix_of(name)) for name in forms}
    granted = [name for name, refusal in refusals.items() if refusal is None]
    if not granted and (refusal := refusals[typed]):
        grant = _grant(keyspace, typed)
        raise NotAllowed(
            f"this node is a leaf, and lacks the grant: {grant}",
            hint="check --subdirectory; only if that is this site's own, run on a member: "
            f"peernode user grant {_user(refusal)} {grant}",
        )
    used = (name for name in granted if next(node.scan(prefix_of(name), keyspace=keyspace, page=1), None))
    _require_slash(node, keyspace, name := next(used, granted[0]))
    return name


def _require_slash(node: Client, keyspace: str, subdirectory: str) -> None:
    """Raise PeernodeError if a grant's prefix lacks its final slash, and so also covers similar names."""
    path = os.fsencode(subdirectory)
    for parent in parents_of(path):
        refusal = _refusal(node, keyspace, prefix_of(os.fsdecode(parent)) + b"\0")
        if refusal and not _refusal(node, keyspace, path):
            user = _user(refusal)
            raise NotAllowed(
                f"a grant of {user} lacks the slash at the end of its prefix, so this leaf also receives every "
                f"directory whose name begins with {os.fsdecode(path)}",
                hint=f"on a member, ungrant it (see: peernode user show {user}), and run: "
                f"peernode user grant {user} {_grant(keyspace, subdirectory)}",
            )
        path = parent


def _refusal(node: Client, keyspace: str, key: bytes) -> PeernodeError | None:
    """Try to read a key, and return the error if this node is a leaf without a grant for it, or else None.

    Other errors are raised.
    """
    try:
        node.call("kv.get", key=key, keyspace=keyspace)
    except PeernodeError as error:
        if is_refusal_of_leaf(error):
            return error
        if not isinstance(error, NotFound | Conflict):
            raise
    return None


def _grant(keyspace: str, subdirectory: str) -> str:
    return f"read --keyspace {shlex.quote(keyspace)} --prefix {shlex.quote(subdirectory + '/')}"


def _user(refusal: PeernodeError) -> str:
    return str(refusal.details["leaf_of"])
