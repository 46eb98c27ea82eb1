"""The context manager protocol for objects that have a `close` method."""

from typing import Self


class SelfClosing:
    """A base class whose instances are closed at the end of a `with` block."""

    __slots__ = ()

    def close(self) -> None:
        raise NotImplementedError

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
