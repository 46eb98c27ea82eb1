"""Parses and formats numbers the way Redis does."""

import re
from decimal import Decimal
from fractions import Fraction
from math import copysign, isinf, isnan

from .encoder import NOT_FLOAT, NOT_INTEGER, CommandError
from .parser import try_parse_int

INT64_MIN, INT64_MAX = -(1 << 63), (1 << 63) - 1
INT32_MIN, INT32_MAX = -(1 << 31), (1 << 31) - 1
FLOAT = re.compile(rb"[+-]?(\d++\.?+\d*+|\.\d++)([eE][+-]?\d{1,4})?")
INFINITE = re.compile(rb"[+-]?inf(inity)?", re.IGNORECASE)
MANTISSA_BITS = 64
"""The mantissa width, on most machines, of C's `long double`, which Redis uses for floating-point increments."""
LONG_DOUBLE_OVERFLOW = 1 << 16384
"""The first power of two that a `long double` cannot hold."""
DECIMALS = 17
FLOAT_CHARS_MAX = 5 * 1024


def parse_int(text: bytes) -> int:
    """Parse a signed 64-bit integer. Raises `CommandError` if it is malformed or out of range."""
    value = try_parse_int(text)
    if value is None:
        raise CommandError(NOT_INTEGER)
    return value


def parse_int32(text: bytes) -> int:
    """Parse a signed 32-bit integer. Raises `CommandError` if it is malformed or out of range."""
    value = parse_int(text)
    if not INT32_MIN <= value <= INT32_MAX:
        raise CommandError(f"ERR value is out of range, value must between {INT32_MIN} and {INT32_MAX}")
    return value


def add_floats(value: bytes, increment: bytes, value_error: str = NOT_FLOAT) -> bytes:
    """Add two decimal strings with `long double` precision, and return the sum as a decimal string.

    Raises `CommandError` if an operand is malformed or the sum is not finite. `value_error` is its message for
    a malformed `value`.
    """
    numbers = [parse_long_double(value, value_error), parse_long_double(increment)]
    if None in numbers or abs(total := sum(filter(None, numbers), Fraction())) >= LONG_DOUBLE_OVERFLOW:
        raise CommandError("ERR increment would produce NaN or Infinity")
    return format_decimal(round_to_long_double(total))


def parse_long_double(text: bytes, error: str = NOT_FLOAT) -> Fraction | None:
    """Parse a number and round it to `long double` precision. Return None for infinity.

    Raises `CommandError` if the number is malformed or out of range.
    """
    if INFINITE.fullmatch(text):
        return None
    if len(text) >= FLOAT_CHARS_MAX or not FLOAT.fullmatch(text):
        raise CommandError(error)
    exact = Fraction(Decimal(text.decode()))  # unlike int, Decimal converts any number of digits
    if abs(exact) >= LONG_DOUBLE_OVERFLOW:
        raise CommandError(error)
    return round_to_long_double(exact)


def round_to_long_double(exact: Fraction) -> Fraction:
    """Round to the nearest number with a 64-bit mantissa, with ties to even."""
    if not exact:
        return exact
    exponent = abs(exact.numerator).bit_length() - exact.denominator.bit_length()
    if abs(exact) < Fraction(2) ** exponent:
        exponent -= 1
    unit = Fraction(2) ** (exponent - MANTISSA_BITS + 1)
    return round(exact / unit) * unit


def format_decimal(value: Fraction) -> bytes:
    """Format a number with up to 17 decimal places and no trailing zeros."""
    scaled = round(value * 10**DECIMALS)
    whole_part, decimals = divmod(abs(scaled), 10**DECIMALS)
    sign = "-" if value < 0 else ""
    text = f"{sign}{Decimal(whole_part):f}.{decimals:0{DECIMALS}}".rstrip("0").removesuffix(".")
    return b"0" if text == "-0" else text.encode()


def parse_double(text: bytes, error_message: str) -> float:
    """Parse a float, such as a sorted set score. Raises `CommandError` if it is malformed or out of range."""
    value = round_to_double(text, error_message)
    if (isinf(value) or value == 0) and Decimal(text.decode()) != value:
        raise CommandError(error_message)
    return value


def round_to_double(text: bytes, error_message: str) -> float:
    """Parse a float, which becomes infinite or 0 if it is out of range. Raises `CommandError` if it is malformed."""
    if FLOAT.fullmatch(text) or INFINITE.fullmatch(text):
        return float(text)
    raise CommandError(error_message)


def format_double(value: float) -> bytes:
    """Format a float with the fewest digits that parse back to the same value, as Redis 7.2 and later do."""
    if abs(value) <= 1 << 62 and value == int(value):
        return b"%d" % value
    if isnan(value):
        return b"-nan" if copysign(1, value) < 0 else b"nan"
    text = repr(float(value))
    is_plain = "e" not in text and (0.01 <= abs(value) < 10_000 or len(text.partition(".")[2]) < 7)
    return (text if is_plain else _to_redis_notation(text)).encode()


def _to_redis_notation(text: str) -> str:
    """Reformat a finite number in plain or exponent notation, whichever Redis would choose.

    Redis's rules (fpconv_dtoa) differ from Python's.
    """
    shortest = Decimal(text).normalize()
    _, digits, last_place = shortest.as_tuple()
    assert isinstance(last_place, int)
    magnitude = abs(shortest.adjusted())
    is_plain = magnitude < len(digits) + 7 if last_place >= 0 else last_place > -7 or magnitude < 4
    return f"{shortest:f}" if is_plain else f"{shortest:e}"
