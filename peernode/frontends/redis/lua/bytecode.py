"""Extracts the instructions and constants of a compiled script from the output of Lua's `string.dump`.

The format is that of Lua 5.1's ldump.c. Its integers have this machine's sizes and byte order, without padding.
"""

import struct
from io import BytesIO
from typing import NamedTuple

HEADER_BYTES = 12
FUNCTION_HEADER_BYTES = struct.calcsize("2i4B")
"""The size of a function's first and last line, its numbers of upvalues, parameters and registers, and a flag."""
BOOLEAN = 1
NUMBER = 3
STRING = 4

Constant = bytes | float | bool | None


class Bytecode(NamedTuple):
    """The top-level function of a script. Each instruction is an unsigned 32-bit integer."""

    instructions: bytes
    constants: list[Constant]


def parse_dump(dump: bytes) -> Bytecode:
    stream = BytesIO(dump[HEADER_BYTES:])

    def read_int(code: str) -> int:
        return int(struct.unpack(code, stream.read(struct.calcsize(code)))[0])

    def read_string() -> bytes:
        return stream.read(read_int("N"))[:-1]

    def read_constant() -> Constant:
        if (kind := read_int("B")) == NUMBER:
            return float(struct.unpack("d", stream.read(8))[0])
        return read_string() if kind == STRING else bool(read_int("B")) if kind == BOOLEAN else None

    read_string()  # the name of the source
    stream.read(FUNCTION_HEADER_BYTES)
    instructions = stream.read(4 * read_int("i"))
    return Bytecode(instructions, [read_constant() for _ in range(read_int("i"))])
