"""Detects mistakes in the variables and options that name a file. A name that exists is never a mistake.

`docker run --env-file` keeps quotes, a shell keeps the carriage returns of a file with Windows line endings, and
people put a key or password where its path belongs.
"""

import os
import re

QUOTED = re.compile(r"\"[^\"]*\"|'[^']*'")
MISTAKES = {
    r"-----BEGIN|LS0tLS1CRUdJTi|(?:^|[/\s\"'=])pn[ps]?1[a-z2-7]{48}": (  # PEM, also in base64, and our own formats
        "a key or other secret was given in place of a file name; save it in a file, and pass the path of that file"
    ),
    r"\r": "the file name contains a carriage return; save the script that sets it with Unix line endings",
    r"\n\Z": "the file name ends with a line break; remove it",
    r"(?:^|/)[\"'\u2018\u201c].*[\"'\u2019\u201d]$": "the file name includes the quotes around it; remove them",
}
"""The cause and remedy for each pattern in the name of a missing file."""


def find_mistake(name: str) -> str | None:
    """Return what is wrong with a file name, without quoting it, or None if it is plausible."""
    if os.path.lexists(name):
        return None
    return next((text for pattern, text in MISTAKES.items() if re.search(pattern, name)), None)


def shown_name(path: str | os.PathLike[str]) -> str:
    """Return how a message may name a file that holds a secret.

    If the file is missing, its name may be the secret itself, so only the directories that exist are shown.
    """
    if os.path.lexists(path):
        return os.fspath(path)
    directory = os.fspath(path)
    while directory and not os.path.lexists(directory):
        directory = os.path.dirname(directory)  # noqa: PTH120 (`Path` has no empty parent)
    return f"{(directory or '.').rstrip('/')}/... (name hidden, in case it is the secret)"


def read_variable(name: str) -> str | None:
    """Return a variable without surrounding whitespace and quotes, or None if it is unset or empty."""
    text = os.environ.get(name, "").strip()
    return (text[1:-1].strip() if QUOTED.fullmatch(text) else text) or None


def path_variable(name: str) -> str | None:
    """Return a variable that names a file, like `read_variable`, but unchanged if a file has exactly that name."""
    text = os.environ.get(name, "")
    return text if os.path.lexists(text) else read_variable(name)
