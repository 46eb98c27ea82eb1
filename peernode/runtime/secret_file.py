"""Reads the file that holds a cluster secret, in any form in which editors and secret stores save it."""

from base64 import b64encode
from pathlib import Path

from peernode.protocol.identity import tickets
from peernode.protocol.identity.cluster_secret import PREFIX, ClusterSecret

from ..limits import SECRET_FILE_BYTES_MAX
from ..text.file_names import find_mistake, shown_name
from ..text.pasted_input import NotUtf8Error, as_utf8, normalize_pasted

COPY_HINT = "use an unchanged copy of the file that `peernode secret create` wrote"
MISTAKES = {
    PREFIX: "holds a secret that is damaged or cut off",
    "pns": "holds a secret of a newer version of peernode",
    tickets.PREFIX: "holds a ticket, not a secret",
    "-----begin": "holds a key or certificate, not a secret",
    b64encode(b"pns").decode().lower(): "holds a secret that is still encoded in base64",
}
"""What is wrong with a file that is not a valid secret, by the beginning of its text."""


class SecretFileError(Exception):
    """A secret file cannot be used. The message never quotes its content."""

    def __init__(self, message: str, hint: str = COPY_HINT) -> None:
        super().__init__(message)
        self.hint = hint


def read_secret(path: Path) -> ClusterSecret:
    """Read a cluster secret, ignoring comment lines, quotes and white space. Raises `SecretFileError`."""
    try:
        with path.open("rb") as file:
            text = as_utf8(file.read(SECRET_FILE_BYTES_MAX)).decode(errors="replace")
    except NotUtf8Error as error:
        raise SecretFileError(f"the file {path} is {error}") from None
    except OSError as error:
        if parse_secret(str(path)) is not None:
            raise SecretFileError(
                "a secret was given in place of a file name",
                "save it in a file, and pass the path of that file",
            ) from None
        hint = "check the path, and that this user may read the file; `peernode secret create` writes one"
        hint = find_mistake(str(path)) or hint
        raise SecretFileError(
            f"cannot read the secret file {shown_name(path)}: {error.strerror}", hint
        ) from None
    if (secret := parse_secret(text)) is not None:
        return secret
    text = _normalize(text)
    reason = next(
        (mistake for start, mistake in MISTAKES.items() if text.startswith(start)), "does not hold a secret"
    )
    raise SecretFileError(f"the file {path} {reason if text else 'is empty'}")


def parse_secret(text: str) -> ClusterSecret | None:
    return ClusterSecret.parse(_normalize(text))


def _normalize(text: str) -> str:
    lines = (line for line in text.splitlines() if not line.lstrip().startswith("#"))
    return normalize_pasted("".join("".join(lines).split())).lower()
