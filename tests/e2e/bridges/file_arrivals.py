"""Waits for files to arrive in a synchronized directory."""

from ...waiting import wait_until
from .running import TIMEOUT_S


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def await_text(path, text):
    wait_until(lambda: path.exists() and path.read_text() == text, TIMEOUT_S, f"{text!r} in {path}")


def round_trip(one, two, text):
    """Wait until each bridge has sent a new file, and so has dealt with the changes before it."""
    for source, target in ((one, two), (two, one)):
        write(source, {f"{source.name}.conf": text})
        await_text(target / f"{source.name}.conf", text)
