"""A MessagePack decoder that tolerates the output of older client libraries.

Those libraries have no binary type and send bytes as strings. A string that is not valid UTF-8 is therefore decoded
as bytes. Parameter validation rejects it later if text was required.
"""

from __future__ import annotations

import codecs

import msgpack

from ...limits import MESSAGE_BYTES_MAX, RECEIVE_BYTES_MAX


class CountingEscapeHandler:
    """A codec error handler that decodes invalid UTF-8 with `surrogateescape` and counts its invocations.

    The surrogates distinguish such strings from valid text.
    """

    name = "peernode.bytes"

    def __init__(self) -> None:
        self.count = 0
        codecs.register_error(self.name, self._escape)

    def _escape(self, error: UnicodeError) -> tuple[str | bytes, int]:
        self.count += 1
        return codecs.lookup_error("surrogateescape")(error)


ESCAPES = CountingEscapeHandler()


def new_unpacker() -> msgpack.Unpacker:
    """Create a streaming MessagePack decoder for one client connection.

    If `ESCAPES.count` increases while a message is decoded, pass the message through `restore_bytes`.
    """
    return msgpack.Unpacker(
        raw=False,
        unicode_errors=ESCAPES.name,
        strict_map_key=True,  # other key types would allow hash collision attacks
        read_size=RECEIVE_BYTES_MAX,  # the initial buffer size; the default is 1 MiB per client
        max_buffer_size=2 * MESSAGE_BYTES_MAX,  # the read that completes a message also begins the next ones
        max_str_len=MESSAGE_BYTES_MAX,
        max_bin_len=MESSAGE_BYTES_MAX,
        max_ext_len=MESSAGE_BYTES_MAX,
        max_array_len=4096,
        max_map_len=4096,
    )


def restore_bytes(value: object) -> object:
    """Recursively replace each string that was decoded from invalid UTF-8 with its original bytes."""
    if isinstance(value, str):
        try:
            value.encode()
        except UnicodeEncodeError:
            return value.encode(errors="surrogateescape")
    elif isinstance(value, list):
        return [restore_bytes(element) for element in value]
    elif isinstance(value, dict):
        return {restore_bytes(name): restore_bytes(element) for name, element in value.items()}
    return value
