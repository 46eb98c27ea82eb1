"""GETBIT, SETBIT and BITCOUNT. Bit 0 of a string is the most significant bit of its first byte."""

from peernode.protocol.limits import VALUE_BYTES_MAX

from ..resp.encoder import SYNTAX_ERROR, ZERO, CommandError, number
from ..resp.numbers import parse_int
from ..resp.parser import try_parse_int
from ..session import Command, RedisSession


def parse_bit_offset(text: bytes) -> int:
    """Parse a bit offset. Raises `CommandError` if it is not an integer or is out of range."""
    offset = try_parse_int(text)
    if offset is None or not 0 <= offset < 8 * VALUE_BYTES_MAX:
        raise CommandError("ERR bit offset is not an integer or out of range")
    return offset


def getbit(session: RedisSession, arguments: list[bytes]) -> bytes:
    byte_index, bit = divmod(parse_bit_offset(arguments[2]), 8)
    value = session.database.get(arguments[1]) or b""
    return number(value[byte_index] >> (7 - bit) & 1 if byte_index < len(value) else 0)


def setbit(session: RedisSession, arguments: list[bytes]) -> bytes:
    byte_index, bit = divmod(parse_bit_offset(arguments[2]), 8)
    if arguments[3] not in (b"0", b"1"):
        raise CommandError("ERR bit is not an integer or out of range")
    value = bytearray((session.database.get(arguments[1]) or b"").ljust(byte_index + 1, b"\0"))
    old = value[byte_index] >> (7 - bit) & 1
    value[byte_index] ^= (old ^ int(arguments[3])) << (7 - bit)
    session.database.put_keeping_ttl(arguments[1], bytes(value))
    return number(old)


def bitcount(session: RedisSession, arguments: list[bytes]) -> bytes:
    value = session.database.get(arguments[1])
    if value is None:
        return ZERO
    if len(arguments) == 2:
        return number(int.from_bytes(value, "big").bit_count())
    if len(arguments) not in (4, 5):
        raise CommandError(SYNTAX_ERROR)
    first, last = parse_int(arguments[2]), parse_int(arguments[3])
    unit = arguments[4].upper() if len(arguments) == 5 else b"BYTE"
    if unit not in (b"BYTE", b"BIT"):
        raise CommandError(SYNTAX_ERROR)
    if first < 0 and last < 0 and first > last:
        return ZERO
    bits = 8 if unit == b"BYTE" else 1
    size = len(value) * 8 // bits
    first = max(0, first + size if first < 0 else first)
    last = min(size - 1, max(0, last + size if last < 0 else last))
    if first > last:
        return ZERO
    trailing_bits = (size - 1 - last) * bits
    mask = (1 << (last - first + 1) * bits) - 1
    return number((int.from_bytes(value, "big") >> trailing_bits & mask).bit_count())


COMMANDS = (
    Command("getbit", 3, getbit, (1, 1, 1)),
    Command("setbit", 4, setbit, (1, 1, 1), writes=True, events=("$ setbit",)),
    Command("bitcount", -2, bitcount, (1, 1, 1)),
)
