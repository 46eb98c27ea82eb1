"""Evaluates short scripts in the daemon, where a `redis.call` needs no round trip to the worker process.

Most scripts of locks and rate limiters only call a few commands, compare their replies and do some arithmetic. The
evaluator follows the bytecode that the worker has compiled (see lopcodes.h and lvm.c of Lua 5.1) for as long as the
script does no more than that. At anything else, such as a loop, a library function, large data or an error, it
gives up. The worker then runs the script from the start, and is told the replies to the commands that have already
run. What is evaluated here is deterministic, so Lua issues the same commands.

No Lua code runs in the daemon. Each instruction is evaluated at most once, and `DATA_BYTES_MAX` bounds its operands.

Lua's nil, booleans, numbers, strings and tables are None, bool, float, bytes and dict. A library or a function is
represented by its name, a str.
"""

import operator
import re
from collections.abc import Callable
from math import isfinite

from ..resp.numbers import format_double
from .bytecode import Bytecode
from .values import LuaConverter

DATA_BYTES_MAX = 64 << 10
"""The total size of a script's inputs, commands, replies and new strings above which the evaluator gives up.

It is so far below the limits of the worker that no script could exceed one of them unnoticed.
"""
REGISTERS = 256
"""An operand below this number is a register, and any other is a constant."""

MOVE = 0
LOADK = 1
LOADBOOL = 2
LOADNIL = 3
GETGLOBAL = 5
GETTABLE = 6
NEWTABLE = 10
ADD = 12
SUB = 13
MUL = 14
DIV = 15
UNM = 18
NOT = 19
LEN = 20
CONCAT = 21
JMP = 22
EQ = 23
LT = 24
LE = 25
TEST = 26
TESTSET = 27
CALL = 28
TAILCALL = 29
RETURN = 30
SETLIST = 34
JUMP_BIAS = (1 << 17) - 1

ARITHMETIC: dict[int, Callable[[float, float], float]] = {
    ADD: operator.add,
    SUB: operator.sub,
    MUL: operator.mul,
    DIV: operator.truediv,
}
MATH: dict[object, Callable[[list[float]], float]] = {
    "math.floor": lambda numbers: numbers[0] // 1,
    "math.ceil": lambda numbers: -(-numbers[0] // 1),
    "math.min": min,
    "math.max": max,
}
GLOBALS = {name.encode(): name for name in ("redis", "math", "tonumber", "tostring")}
LIBRARY_FUNCTIONS = {
    ("redis", b"call"): "redis.call",
    ("redis", b"pcall"): "redis.pcall",
    **{("math", str(name).removeprefix("math.").encode()): name for name in MATH},
}
DECIMAL = re.compile(rb"-?\d{1,20}(\.\d{1,20})?")
"""The strings that Python and Lua certainly convert to the same number."""


class NeedsLua(Exception):
    """The script does something that the evaluator leaves to the worker."""


class Evaluator:
    """One run of a script. `call` executes a command, and returns its reply in RESP2."""

    def __init__(self, call: Callable[[list[bytes]], bytes]) -> None:
        self._call, self._bytes = call, 0
        self.executed: list[tuple[list[bytes], bytes]] = []
        """The commands that have run, with their replies."""

    def run(self, bytecode: Bytecode, keys: list[bytes], argv: list[bytes], protocol: int) -> bytes | None:
        """Return the script's reply in the client's RESP version, or None if the worker has to run the script."""
        try:
            self._count(keys + argv)
            inputs = {b"KEYS": dict(enumerate(keys, 1)), b"ARGV": dict(enumerate(argv, 1))}
            result = self._evaluate(bytecode, {**GLOBALS, **inputs})
        except NeedsLua:
            return None
        return None if type(result) is str else VALUES.to_reply(result, protocol, is_resp3=False)

    def _evaluate(self, bytecode: Bytecode, globals_: dict[bytes, object]) -> object:
        slots: list[object] = [None] * REGISTERS
        slots += bytecode.constants
        skipped = top = 0  # `top` is the end of the results of the last call
        for word in memoryview(bytecode.instructions).cast("I"):
            if skipped:
                skipped -= 1
                continue
            opcode = word & 63
            a = word >> 6 & 255
            b = word >> 23
            c = word >> 14 & 511
            if opcode == LOADK:
                slots[a] = slots[REGISTERS + (word >> 14)]
            elif opcode == GETGLOBAL and (name := bytecode.constants[word >> 14]) in globals_:
                slots[a] = globals_[name]
            elif opcode == GETTABLE:
                slots[a] = index(slots[b], slots[c])
            elif opcode in (CALL, TAILCALL):
                slots[a], top = self._call_function(slots[a], slots[a + 1 : a + b if b else top]), a + 1
                slots[top : top + max(0, c - 2)] = [None] * (c - 2)
            elif opcode == RETURN:
                return None if b == 1 else slots[a]
            elif opcode == JMP and word >> 14 >= JUMP_BIAS:
                skipped = (word >> 14) - JUMP_BIAS
            elif opcode in (EQ, LT, LE):
                skipped = compare(opcode, slots[b], slots[c]) != a
            elif opcode in (TEST, TESTSET):
                value = slots[a if opcode == TEST else b]
                if not (skipped := is_true(value) != c):
                    slots[a] = value
            elif opcode == LOADBOOL:
                slots[a], skipped = bool(b), c
            elif opcode == LOADNIL:
                slots[a : b + 1] = [None] * (b + 1 - a)
            elif opcode == SETLIST and c == 1:
                slots[a] = new_table(slots[a + 1 : a + b + 1 if b else top])
            else:
                slots[a] = self._compute(opcode, slots, b, c)
        raise AssertionError("a function ends with RETURN")

    def _compute(self, opcode: int, slots: list[object], b: int, c: int) -> object:
        """Return the result of an instruction that only sets one register."""
        if opcode == MOVE:
            return slots[b]
        if opcode in ARITHMETIC:
            left, right = to_number(slots[b]), to_number(slots[c])
            if right or opcode != DIV:
                return to_number(ARITHMETIC[opcode](left, right))
        elif opcode == UNM:
            return -to_number(slots[b])
        elif opcode == NOT:
            return not is_true(slots[b])
        elif opcode == LEN and isinstance(value := slots[b], bytes | dict):
            return float(len(value) if isinstance(value, bytes) or 1 in value else 0)
        elif opcode == CONCAT:
            return b"".join(self._count([to_string(slot) for slot in slots[b : c + 1]]))
        elif opcode == NEWTABLE:
            return {}
        raise NeedsLua

    def _call_function(self, function: object, arguments: list[object]) -> object:
        if function in ("redis.call", "redis.pcall"):
            command = self._count(
                [
                    format_double(argument) if type(argument) is float else to_string(argument)
                    for argument in arguments
                ]
            )
            reply = self._call(command)
            self.executed.append((command, reply))
            self._count([reply])
            if function == "redis.pcall" or not reply.startswith(b"-"):
                return VALUES.from_reply(reply)
        elif function == "tonumber" and len(arguments) == 1:
            return to_number(arguments[0]) if is_true(arguments[0]) else None
        elif function == "tostring" and arguments:
            return to_string(arguments[0])
        elif type(function) is str and function in MATH and arguments:
            return MATH[function]([to_number(argument) for argument in arguments])
        raise NeedsLua

    def _count(self, strings: list[bytes]) -> list[bytes]:
        """Count strings against `DATA_BYTES_MAX`, and return them."""
        self._bytes += len(strings) + sum(map(len, strings))
        if self._bytes > DATA_BYTES_MAX:
            raise NeedsLua
        return strings


def index(table: object, key: object) -> object:
    if type(table) is dict and type(key) in (float, bytes):
        return table.get(key)
    if type(table) is str and type(key) is bytes and (table, key) in LIBRARY_FUNCTIONS:
        return LIBRARY_FUNCTIONS[table, key]
    raise NeedsLua


def new_table(items: list[object]) -> dict[int, object]:
    """Return a table of scalars. A nil would make its length ambiguous, and nested tables can grow exponentially."""
    if not all(type(item) in (bytes, float, bool) for item in items):
        raise NeedsLua
    return dict(enumerate(items, 1))


def compare(opcode: int, left: object, right: object) -> bool:
    if opcode == EQ:
        return left is right if type(left) is dict else type(left) is type(right) and left == right
    if type(left) is not float or type(right) is not float:
        raise NeedsLua
    return left < right if opcode == LT else left <= right


def is_true(value: object) -> bool:
    return value is not None and value is not False


def to_number(value: object) -> float:
    """Coerce a value to a finite number. C and Python disagree on how to print and round the others."""
    if type(value) is float and isfinite(value):
        return value
    if type(value) is bytes and DECIMAL.fullmatch(value):
        return float(value)
    raise NeedsLua


def to_string(value: object) -> bytes:
    if type(value) is bytes:
        return value
    if type(value) is float:
        return b"%.14g" % value
    raise NeedsLua


VALUES = LuaConverter(dict, dict.get, lambda value: "table" if type(value) is dict else None)
