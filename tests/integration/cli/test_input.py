"""Untidy typed or pasted input is either parsed like its canonical form or rejected."""

import pytest

from peernode.cli import argument_parsers
from peernode.net.address import split_address
from peernode.protocol.identity.tickets import Ticket, parse
from peernode.text.duration import parse_ms


@pytest.mark.parametrize(
    ("text", "duration_ms"),
    [
        ("250ms", 250),
        ("5s", 5000),
        ("90", 90_000),
        ("0.5", 500),
        ("1h30m", 5_400_000),
        ("1 h", 3_600_000),
        ("1 hour, 30 minutes", 5_400_000),
        ("1,5h", 5_400_000),
        (" '10M' ", 600_000),
        ("1w", 604_800_000),
        ("PT1H", 3_600_000),
        ("P1DT12H", 129_600_000),
        ("PT0.5S", 500),
        *(
            (text, None)
            for text in ("", "soon", "5x", "-5s", "1h 30", "P1M", "P1Y", "PT", "5s!", "1:30", "1e3")
        ),
        ("0,500s", 500),
        ("1,25h", 4_500_000),
        ("1.500s", 1500),
        *(
            (text, None)
            # The comma could be a thousands separator or a decimal mark.
            for text in ("3,600s", "86,400", "1,234,567ms", "1h 1,800s")
        ),
    ],
)
def test_duration_formats_are_parsed(text: str, duration_ms: int | None) -> None:
    """Informal and ISO 8601 durations are accepted. Months and years are not, as their length varies."""
    assert parse_ms(text) == duration_ms


ADDRESS = ("10.0.0.5", 7755)


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("tcp://10.0.0.5:7755", ADDRESS),
        ("peernode://10.0.0.5", ADDRESS),
        ("10.0.0.5:7755/", ADDRESS),
        ("10.0.0.5:7755.", ADDRESS),
        (" “10.0.0.5:7755”,\n", ADDRESS),
        ("１０.0.0.5：7755", ADDRESS),
        ("db–1", ("db-1", 7755)),
        ("\u200b10.0.0.5:7755\ufeff", ADDRESS),
        ("DB.Example.COM.:80", ("db.example.com", 80)),
        ("TCP://[FE80::1]:2/", ("fe80::1", 2)),
        (":7000", ("127.0.0.1", 7000)),
        ("7000", ("127.0.0.1", 7000)),
    ],
)
def test_pasted_address_is_normalized(text: str, meant: tuple[str, int]) -> None:
    """An address may have a scheme, quotes, a final period, capitals, full-width characters or no host."""
    assert split_address(text) == meant


@pytest.mark.parametrize("text", ["http://h/path", "user@h:1", "a,b", "h:7755:7756", "h :1"])
def test_ambiguous_address_is_rejected(text: str) -> None:
    """An ambiguous address is rejected with an error that quotes the original input."""
    with pytest.raises(ValueError, match="write host:port") as refused:
        split_address(text)

    assert repr(text) in str(refused.value)


TICKET = Ticket(b"8 bytes.", b"sixteen  bytes..", bytes(32), ("10.0.0.1:7000", "[fe80::1]:7000"))
PASTED = TICKET.text()


@pytest.mark.parametrize(
    "text",
    [
        f"peernode run --ticket {PASTED}",
        f"$ peernode run --ticket={PASTED[:50]}\n{PASTED[50:]} --name c 2>c.log &",
        f"> peernode run --ticket {PASTED[:20]}=\r\n> {PASTED[20:90]}=\r\n> {PASTED[90:]}\r\n",
        f"“{PASTED}”.",
        f"'{PASTED.upper()}'",
        f"Your ticket: {PASTED[:30]}\u200b{PASTED[30:]} (good for 15 minutes)",
        "".join(chr(ord(c) + 0xFEE0) for c in PASTED),
    ],
)
def test_ticket_is_extracted_from_pasted_text(text: str) -> None:
    """A ticket is recognized in a command line, in a quoted email, and in capital or full-width letters."""
    assert parse(text) == TICKET


@pytest.mark.parametrize(
    "text",
    [
        "1a29fa-JXF-1",
        "ok 1a29fa-jxf-1\n",
        '"version": "1a29fa-jxf-1", "origin": "a"',
        "‘1a29fa–jxf–1’",
        "1a29fa-\n  jxf-1",
    ],
)
def test_version_is_extracted_from_pasted_text(text: str) -> None:
    """A key's version is recognized despite surrounding text, typographic dashes and line wrapping."""
    assert argument_parsers.normalize_id(text) == "1a29fa-jxf-1"
