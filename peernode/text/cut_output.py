"""Cuts the output of a command that is too long for a reply.

The mark of the cut is part of the data, so that it passes through nodes and programs of every version.
"""

import codecs

CUT_MARK = b"\n(truncated)"
CHARACTER_BYTES_MAX = 4


def cut_output(output: bytes, bytes_max: int) -> bytes:
    """Return the output if it fits into `bytes_max`, and otherwise its start, followed by `CUT_MARK`."""
    if len(output) <= bytes_max:
        return output
    return without_partial_character(output[: bytes_max - len(CUT_MARK)]) + CUT_MARK


def is_cut(data: bytes, bytes_max: int) -> bool:
    """Return whether `cut_output` has cut this data."""
    return len(data) > bytes_max - CHARACTER_BYTES_MAX and data.endswith(CUT_MARK)


def without_partial_character(data: bytes) -> bytes:
    """Remove the end of UTF-8 text that was cut within a character, which JSON would otherwise encode as binary."""
    try:
        return codecs.getincrementaldecoder("utf-8")().decode(data).encode()
    except UnicodeError:
        return data
