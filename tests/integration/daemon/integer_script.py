"""A Lua script whose results depend on the size of integers."""

INTEGER_TERMS = (
    "string.format('%d', 1798281600000)",
    "('%s:%d%%:%5.1f:%i'):format('%d', -1798281600000, 0.25, 7)",
    "string.format('%d %d %d', 2^31 - 1, 2^31, '1798281600000')",
    "string.format('%+20d|%-20d|%020d|% d|%020.15d', 2^40, 2^40, -2^40, 2^53, 2^40)",
    "string.format('%x %#X %o %#o %+u', 2^40 + 255, 2^40 + 255, 2^40, 2^40, 2^63)",
    "string.format('%08x %u %d', -1, -2, 2^40 + 0.5)",
    "not pcall(string.format, '%d %d', 2^40), not pcall(string.format, '%100d', 2^40)",
    "tonumber('1a2b3c4d5e', 16), tonumber(' 0x1ffffffff ', 16), tonumber('zzzzzzzz', 36), tonumber('-1', 16)",
    "tonumber(('f'):rep(40), 16), tonumber('g', 16), tonumber('1.5', 10), tonumber(11, 2), tonumber(nil)",
)
INTEGERS_SCRIPT = "return {" + ", ".join(f"cjson.encode({{{it}}})" for it in INTEGER_TERMS) + "}"
"""Converts integers that a `long` of 32 bits cannot hold."""
