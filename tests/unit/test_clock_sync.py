"""Tests of how the kernel is asked whether the clock is synchronized."""

import pytest

from peernode.system import clock_sync


@pytest.mark.parametrize(
    ("error_us", "expected"), [(0, True), (900_000, True), (16_000_000, False), (None, False)]
)
def test_the_maximum_error_decides(
    monkeypatch: pytest.MonkeyPatch, error_us: int | None, expected: bool
) -> None:
    """A clock is synchronized while the kernel bounds its error. A refused call, given as None, proves nothing."""

    def adjtimex(pointer) -> int:
        assert pointer._obj.modes == 0
        if error_us is None:
            return -1
        pointer._obj.maxerror = error_us
        return 0

    monkeypatch.setattr(clock_sync, "_find_adjtimex", lambda: adjtimex)
    assert clock_sync.is_synchronized() == expected
