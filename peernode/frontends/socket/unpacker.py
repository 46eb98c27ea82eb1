"""A MessagePack decoder that tolerates the output of older client libraries.

Those libraries have no binary type and send bytes as strings. A string that is not valid UTF-8 is therefore decoded
as bytes. Parameter validation rejects it later if text was required.
"""

import codecs

import msgpack

from ...limits import LIST_ELEMENTS_MAX, MESSAGE_BYTES_MAX, MESSAGE_VALUES_MAX, RECEIVE_BYTES_MAX


class ValueCounter:
    """Counts the values of one message, and raises `ValueError` when there are too many."""

    def __init__(self) -> None:
        self.count = 0

    def add(self, count: int) -> None:
        self.count += count
        if self.count > MESSAGE_VALUES_MAX:
            raise ValueError(f"it has more than {MESSAGE_VALUES_MAX} values; split it into several requests")

    def add_elements[Container: (list[object], dict[object, object])](
        self, container: Container
    ) -> Container:
        self.add(len(container))
        return container


ESCAPE_HANDLER = "peernode.bytes"
ESCAPES = ValueCounter()
"""The strings of the current message that are not valid UTF-8. The parser resets the count."""


def _escape(error: UnicodeError) -> tuple[str, int]:
    """Decode the whole rest of an invalid string with surrogates, which distinguish it from valid text."""
    assert isinstance(error, UnicodeDecodeError)
    ESCAPES.add(1)
    return error.object[error.start :].decode("ascii", "surrogateescape"), len(error.object)


codecs.register_error(ESCAPE_HANDLER, _escape)

OPTIONS = {
    "raw": False,
    "unicode_errors": ESCAPE_HANDLER,
    "strict_map_key": True,  # other key types would allow hash collision attacks
    "max_str_len": MESSAGE_BYTES_MAX,
    "max_bin_len": MESSAGE_BYTES_MAX,
    "max_ext_len": MESSAGE_BYTES_MAX,
    "max_array_len": LIST_ELEMENTS_MAX,
    "max_map_len": LIST_ELEMENTS_MAX,
}


def new_unpacker() -> msgpack.Unpacker:
    """Create a streaming MessagePack decoder for one client connection.

    If `ESCAPES.count` is not zero after a message was decoded, pass the message through `restore_bytes`.
    """
    # `read_size` is the initial buffer size, whose default is 1 MiB per client. The read that completes a
    # message also begins the next ones.
    return msgpack.Unpacker(read_size=RECEIVE_BYTES_MAX, max_buffer_size=2 * MESSAGE_BYTES_MAX, **OPTIONS)


def unpack_counting(message: memoryview) -> object:
    """Decode one whole message like `new_unpacker`, but stop as soon as it has too many values."""
    count = ValueCounter().add_elements
    return msgpack.unpackb(message, list_hook=count, object_hook=count, **OPTIONS)


def restore_bytes(value: object, values: ValueCounter) -> object:
    """Recursively replace each string that was decoded from invalid UTF-8 with its original bytes."""
    if isinstance(value, str):
        try:
            value.encode()
        except UnicodeEncodeError:
            return value.encode(errors="surrogateescape")
    elif isinstance(value, list):
        return [restore_bytes(element, values) for element in values.add_elements(value)]
    elif isinstance(value, dict):
        fields = values.add_elements(value).items()
        return {restore_bytes(name, values): restore_bytes(element, values) for name, element in fields}
    return value
