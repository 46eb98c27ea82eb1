"""The limit on nesting is exact, whatever formats a message contains."""

import msgspec
import pytest

from peernode.protocol.limits import NESTING_MAX
from peernode.protocol.wire.nesting import is_too_deep

LENGTHS = (0, 1, 2, 3, 4, 8, 16, 31, 32, 256, 65536)
SCALARS: list[object] = [
    *(None, True, False, 0.5, msgspec.Raw(b"\xca\x91\x91\x91\x91")),
    *(sign * (1 << bits) for sign in (1, -1) for bits in (0, 6, 7, 14, 30, 62)),
    *(b"\x91" * length for length in LENGTHS),
    *("x" * length for length in LENGTHS),
    *(msgspec.msgpack.Ext(1, b"\x91" * length) for length in LENGTHS),
]
CONTAINERS = {
    "fixarray": b"\x91",
    "array 16": b"\xdc\x00\x01",
    "array 32": b"\xdd\x00\x00\x00\x01",
    "fixmap": b"\x81\x00",
    "map 16": b"\xde\x00\x01\x00",
    "map 32": b"\xdf\x00\x00\x00\x01\x00",
}


@pytest.mark.parametrize("container", CONTAINERS.values(), ids=list(CONTAINERS))
@pytest.mark.parametrize("before", [[], SCALARS, [[], {}, [[1]]] * 200], ids=["alone", "scalars", "siblings"])
def test_the_limit_is_exact(container: bytes, before: list[object]) -> None:
    """NESTING_MAX levels are accepted and one more is not; preceding elements do not count."""
    deepest, too_deep = (
        msgspec.msgpack.encode([*before, msgspec.Raw(container * (levels - 1) + b"\xc0")])
        for levels in (NESTING_MAX, NESTING_MAX + 1)
    )
    assert (is_too_deep(deepest), is_too_deep(too_deep)) == (False, True)


@pytest.mark.parametrize("levels", [0, 1, NESTING_MAX - 4, NESTING_MAX - 3])
def test_nesting_within_the_last_of_many_rows(levels: int) -> None:
    """A long message of rows, which is usually not walked, is held to the same limit."""
    rows = b"\xdc\x04\x01" + b"\x92\x01\xc4\x00" * 1024 + b"\x91"
    assert is_too_deep(b"\x91\x91" + rows + b"\x91" * levels + b"\xc0") == (4 + levels > NESTING_MAX)
