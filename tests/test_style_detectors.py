"""Checks the detectors on which rules in test_style.py rely."""

import ast

import pytest

from .branch_count import branch_count
from .speed_assertions import speed_assertions


@pytest.mark.parametrize(
    ("code", "is_rejected"),
    [
        ("assert time.monotonic() - began < 4", True),
        ("assert LIMIT_S >= time.perf_counter() - began", True),
        ("spent = 1000 * (time.monotonic() - began); check(0 < spent < 3000, 'soon')", True),
        ("killed = time.time_ns() // 1000; assert row['since'] - killed < 2 * LIMIT", True),
        ("assert facts['took_s'] < 20", True),
        ("assert time.monotonic() - began >= TIMEOUT_S", False),
        ("spent = time.monotonic() - began; assert TTL - spent <= left <= TTL", False),
    ],
)
def test_an_assertion_of_speed_is_found(code: str, is_rejected: bool) -> None:
    """`speed_assertions` flags upper bounds on real time, but not bounds that hold on a slow machine."""
    assert any(speed_assertions([*ast.walk(ast.parse(code))])) == is_rejected


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("a()", 1),
        ("a if b and c or d else e", 4),
        ("[a for a in b if c if d]", 4),
        ("while a:\n try: b\n except C: d", 3),
        ("match a:\n case 1: b\n case _: c", 3),
        ("def f():\n for a in b:\n  if c: d\n  elif e: g", 4),
    ],
)
def test_branches_are_counted(code: str, count: int) -> None:
    """`branch_count` counts each kind of branch."""
    assert branch_count(ast.parse(code)) == count
