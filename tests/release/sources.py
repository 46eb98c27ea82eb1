"""Finds code by its content instead of its module path, so that the guard is unaffected when modules move."""

import os
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType

import peernode

PACKAGE = Path(peernode.__file__).parent


def source_files(package: Path = PACKAGE) -> Iterator[Path]:
    """Yield every Python file of the package, including those behind the symbolic link `protocol`."""
    for directory, _, names in os.walk(package, followlinks=True):
        yield from (Path(directory, name) for name in sorted(names) if name.endswith(".py"))


def modules_containing(text: str) -> Iterator[ModuleType]:
    """Import and yield each module whose source contains `text`."""
    for path in source_files():
        if text in path.read_text():
            name = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
            yield import_module(name.removesuffix(".__init__"))
