"""Numbers as Redis reads and writes them."""

from __future__ import annotations

import re
from fractions import Fraction
from math import isfinite

from .reply import NOT_FLOAT, NOT_WHOLE, Failure
from .requests import whole

LEAST, MOST = -(1 << 63), (1 << 63) - 1
INT_MIN, INT_MAX = -(1 << 31), (1 << 31) - 1
FLOAT = re.compile(rb"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d{1,4})?")
INFINITE = re.compile(rb"[+-]?inf(inity)?", re.IGNORECASE)
MANTISSA_BITS = 64
"""Redis adds in `long double`, which has so many on most machines."""
DECIMALS = 17
FLOAT_CHARS_MAX = 5 * 1024


def integer(text: bytes) -> int:
    """A whole number of 64 bits. Raises Failure."""
    value = whole(text)
    if value is None:
        raise Failure(NOT_WHOLE)
    return value


def small(text: bytes) -> int:
    """One of 32 bits. Raises Failure."""
    value = integer(text)
    if not INT_MIN <= value <= INT_MAX:
        raise Failure(f"ERR value is out of range, value must between {INT_MIN} and {INT_MAX}")
    return value


def added(value: bytes, by: bytes) -> bytes:
    """The sum of two numbers with decimals. Raises Failure."""
    numbers = [fraction(value), fraction(by)]
    if None in numbers:
        raise Failure("ERR increment would produce NaN or Infinity")
    return in_decimals(rounded(sum(filter(None, numbers), Fraction())))


def fraction(text: bytes) -> Fraction | None:
    """A number as a `long double` holds it; None: it is infinite. Raises Failure."""
    if INFINITE.fullmatch(text):
        return None
    if len(text) >= FLOAT_CHARS_MAX or not FLOAT.fullmatch(text):
        raise Failure(NOT_FLOAT)
    return rounded(Fraction(text.decode()))


def rounded(exact: Fraction) -> Fraction:
    """The nearest number that has a mantissa of 64 bits; of two the even one."""
    if not exact:
        return exact
    exponent = abs(exact.numerator).bit_length() - exact.denominator.bit_length()
    if abs(exact) < Fraction(2) ** exponent:
        exponent -= 1
    unit = Fraction(2) ** (exponent - MANTISSA_BITS + 1)
    return round(exact / unit) * unit


def in_decimals(value: Fraction) -> bytes:
    """Up to 17 decimals, without zeros at the end."""
    scaled = round(value * 10**DECIMALS)
    whole_part, decimals = divmod(abs(scaled), 10**DECIMALS)
    sign = "-" if value < 0 else ""
    text = f"{sign}{whole_part}.{decimals:0{DECIMALS}}".rstrip("0").removesuffix(".")
    return b"0" if text == "-0" else text.encode()


def double(text: bytes, wrong: str) -> float:
    """A score. Raises Failure with this text."""
    is_infinite = INFINITE.fullmatch(text) is not None
    if not is_infinite and not (FLOAT.fullmatch(text) and isfinite(float(text))):
        raise Failure(wrong)
    return float(text)


def double_text(value: float) -> bytes:
    """With the fewest digits that are read as the same number, as since Redis 7.2."""
    is_whole = isfinite(value) and value == int(value) and abs(value) <= MOST // 2
    return b"%d" % value if is_whole else repr(float(value)).encode()
