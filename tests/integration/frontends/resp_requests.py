"""Fuzzes the Redis request parser with valid, mutated and random bytes.

    python -m tests.integration.frontends.resp_requests --inputs 10000000

Valid requests must be parsed correctly however they are split into chunks. Other input may raise only `RespError`.
The parser must never buffer more than its limits allow.
"""

import argparse
import sys
from random import Random

from peernode.frontends.redis.resp.parser import (
    LINE_BYTES_MAX,
    REQUEST_BYTES_MAX,
    OversizedRequest,
    RespError,
    RespParser,
)
from peernode.protocol.limits import VALUE_BYTES_MAX

WORDS = (b"GET", b"SET", b"key", b"", b"\r\n", b"$5\r\n", b"*1\r\n", b"\x00\xff", b"x" * 70, b"1")
FRAGMENTS = (
    b"*", b"$", b"\r\n", b"\r", b"\n", b"-1", b"0", b"1000000000", b"2147483648", b"536870912", b"9" * 20,
    b'"', b"'", b"\\x4", b"\\", b" ", b"\x00", b"+1", b"007", b"*3\r\n$3\r\nSET\r\n", b"$262145\r\n",
    b"$262144\r\n",
)  # fmt: skip
BUFFERED_BYTES_MAX = LINE_BYTES_MAX + VALUE_BYTES_MAX + REQUEST_BYTES_MAX


def valid_requests(rng: Random) -> tuple[list[list[bytes]], bytes]:
    requests = [rng.choices(WORDS, k=rng.randint(1, 4)) for _ in range(rng.randint(1, 3))]
    return requests, b"".join(map(encoded, requests))


def encoded(request: list[bytes]) -> bytes:
    return b"*%d\r\n" % len(request) + b"".join(b"$%d\r\n%b\r\n" % (len(it), it) for it in request)


def mutated(rng: Random, raw: bytes) -> bytes:
    """Return `raw` with up to three random deletions, insertions or replacements."""
    for _ in range(rng.randint(1, 3)):
        at = rng.randrange(len(raw) + 1)
        end = at + rng.randrange(4)
        raw = raw[:at] + (rng.choice(FRAGMENTS) if rng.random() < 0.7 else b"") + raw[end:]
    return raw


def read(parser: RespParser, raw: bytes, step: int) -> list[list[bytes] | OversizedRequest]:
    """Feed `raw` to the parser in chunks of `step` bytes, and return the requests. May raise `RespError`."""
    parsed = []
    for at in range(0, len(raw), step):
        parser.feed(raw[at : at + step])
        while (request := parser.next()) is not None:
            parsed.append(request)
        assert parser.unparsed_bytes <= BUFFERED_BYTES_MAX
    return parsed


def fuzz(seed: int, inputs: int) -> int:
    """Run the parser on `inputs` generated inputs, and return how many it rejected."""
    rng = Random(seed)
    rejected = 0
    for number in range(inputs):
        requests, raw = valid_requests(rng)
        step = rng.choice((1, 3, 7, len(raw), len(raw)))
        parser = RespParser(is_authenticated=number % 8 != 0)
        if number % 4 == 0:
            assert read(parser, raw, step) == requests, f"seed {seed}, input {number}: {raw!r}"
            continue
        raw = mutated(rng, raw) if number % 4 < 3 else rng.randbytes(rng.randrange(60))
        try:
            for request in read(parser, raw, step):
                assert isinstance(request, OversizedRequest) or all(type(it) is bytes for it in request)
        except RespError:
            rejected += 1
        except Exception:
            print(f"seed {seed}, input {number}: {raw!r}", file=sys.stderr)
            raise
    return rejected


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--inputs", type=int, default=10_000_000)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    rejected = fuzz(args.seed, args.inputs)
    print(f"{args.inputs} inputs, {rejected} refused")


if __name__ == "__main__":
    main()
