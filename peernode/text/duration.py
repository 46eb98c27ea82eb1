"""Parses durations in common formats: `90`, `1h30m`, `1.5 hours`, `PT1H`. A bare number means seconds."""

import re

UNITS_MS = {
    unit: ms
    for units, ms in {
        "ms msec msecs millisecond milliseconds": 1,
        "s sec secs second seconds": 1000,
        "m min mins minute minutes": 60_000,
        "h hr hrs hour hours": 3_600_000,
        "d day days": 86_400_000,
        "w week weeks": 604_800_000,
    }.items()
    for unit in units.split()
}
AMBIGUOUS = re.compile(r"(?<![\d.,])[1-9]\d{0,2}(?:,\d{3})+(?![\d.,])")
"""Matches a number such as 3,600, whose comma could be a thousands separator or a decimal separator."""
PART = re.compile(r"(\d{1,15}(?:[.,]\d+)?)\s*([a-z]*)[\s,]*")
ISO = re.compile(r"p(?=.)(?:[\d.,]+w)?(?:[\d.,]+d)?(?:t(?=.)(?:[\d.,]+h)?(?:[\d.,]+m)?(?:[\d.,]+s)?)?")
"""Matches an ISO 8601 duration without years and months, whose lengths vary."""


def parse_ms(text: str) -> int | None:
    """Parse a duration into milliseconds. Return None if the text is invalid or ambiguous."""
    text = text.strip().strip("'\"").strip().lower()
    if AMBIGUOUS.search(text):
        return None
    if text.startswith("p"):
        if ISO.fullmatch(text) is None:
            return None
        text = text[1:].replace("t", "")
    parts, end = [], 0
    while (part := PART.match(text, end)) is not None:
        parts.append((float(part[1].replace(",", ".")), part[2]))
        end = part.end()
    if not parts or end < len(text):
        return None
    if len(parts) == 1 and not parts[0][1]:
        return round(parts[0][0] * 1000)
    if any(unit not in UNITS_MS for _, unit in parts):
        return None
    return round(sum(number * UNITS_MS[unit] for number, unit in parts))
