"""Finds the passwords of URLs in a text, so that they can be kept out of messages and public files."""

import re

URL_PASSWORD = re.compile(r"(://[^:/\[\s]*):(?!\d+[/?#,\s])(?:\S*|[^/]*)(?=@)|([?&](?:ssl)?password=)[^&]*")
"""Matches `://USER:PASSWORD` before an `@`, also if the password is not percent-encoded, and libpq's parameters."""


def without_passwords(text: str) -> str:
    return URL_PASSWORD.sub(r"\1\2", text)
