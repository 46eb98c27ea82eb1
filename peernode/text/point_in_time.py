"""Reads and writes points in time for people. Every option that takes one uses `parse_time`.

It reads ages, ISO 8601, Unix times, and what `date`, `ls`, `journalctl` and spreadsheets print. A time without a zone
is local. Text that has two readings is refused.
"""

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone

from .duration import parse_ms
from .pasted_input import normalize_pasted

MONTHS = "january february march april may june july august september october november december"
WEEKDAYS = "monday tuesday wednesday thursday friday saturday sunday"
EXAMPLES = "use a value such as 10m, 14:05 or '2026-03-01 14:05'"
DAY_MS = 86_400_000

UNIX_TIME = re.compile(r"(?P<s>@\d{1,11}(?:\.\d+)?|\d{10}(?:\.\d+)?)|\d{13}")
YEAR_FIRST = re.compile(
    r"(?P<year>\d{4})(?P<dash>[-/.]?)(?P<month>\d\d?)(?P=dash)(?P<day>\d\d?)(?P<rest>.*)",
)
CLOCK_AFTER_DATE = re.compile(r"[-_t ]?(\d\d)(?:([-_.]?)(\d\d)(?:\2(\d\d)([.,]\d+)?)?)?(?![\d:]| ?[ap]\.?m)")
"""Matches a time without colons, as in the name of a file."""
CLOCK = re.compile(
    r"(?<![\d:+])(?P<hour>\d\d?)(?=:| ?[ap]\.?m\b)(?::(?P<minute>\d\d)(?::(?P<second>\d\d)(?P<fraction>[.,]\d+)?)?)?"
    r"(?![\d:])(?: ?(?P<half>[ap])\.?m\b\.?)?"
)
ZONE = re.compile(
    r"(?:(?<![a-z])(?:z|utc|gmt)(?![a-z]) ?|(?<!\S)(?=[+-]))(?:([+-])(\d\d?)(?::?([0-5]\d))?(?![\d:]))?"
)
YEAR_LAST = re.compile(r"(\d\d?)([-/.])(\d\d?)\2(\d{4})")


class InvalidTime(ValueError):
    """The text is not a point in time, or is ambiguous.

    The message is worded to follow the quoted text, and includes the remedy.
    """


def format_time(at_ms: int) -> str:
    """Format Unix milliseconds as local time with its offset, in ISO 8601. The offset of UTC is `Z`."""
    moment = utc_time(at_ms)
    with suppress(OverflowError):  # a `time_t` of 32 bits has no local time after 2038
        moment = moment.astimezone()
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def utc_time(at_ms: int) -> datetime:
    """Convert Unix milliseconds. Unlike `datetime.fromtimestamp`, this does not depend on the size of `time_t`."""
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=at_ms)


def parse_time(text: str, now_ms: int) -> int:
    """Return the Unix milliseconds that `text` names, but at least 0. Raises InvalidTime.

    An age counts back from `now_ms`. Without a date or a year, the time is the last one that has passed.
    """
    text = " ".join(normalize_pasted(text).lower().split())
    if match := UNIX_TIME.fullmatch(text):
        at_ms = round(float(text.removeprefix("@")) * 1000) if match["s"] else int(text)
        if at_ms > now_ms + DAY_MS and not text.startswith("@"):
            raise InvalidTime(f"could be a date or a Unix time; write a Unix time as @SECONDS, or {EXAMPLES}")
        return at_ms
    age = text.removesuffix("ago").removeprefix("-").strip()
    if not re.fullmatch(r"[\d., ]*", age) and (age_ms := 0 if age == "now" else parse_ms(age)) is not None:
        return max(0, now_ms - age_ms)
    if re.fullmatch(r"\d{1,7}(?:[.,]\d+)?", age):
        raise InvalidTime(
            "could be a time or an age; write a time as 14:05, and an age with its unit, as 90s"
        )
    try:
        return max(0, _parse_calendar_time(text, now_ms))
    except InvalidTime:
        raise
    except ValueError, OverflowError:
        raise InvalidTime(f"is not a time; {EXAMPLES}") from None


def _parse_calendar_time(text: str, now_ms: int) -> int:
    text = _with_colons(text)
    clock, zone = time(), None
    if has_clock := CLOCK.search(text):
        clock = _clock_of(has_clock)
        before = text[: has_clock.start()]
        after = text[has_clock.end() :]
        zone, after = _split_zone(after)
        text = f"{before} {after}"
    words = [word for word in re.split(r"[ ,]+", text) if word not in ("", "at")]
    if not has_clock and words in ([], ["today"], ["yesterday"]):
        raise InvalidTime("has no time of day; use a value such as 24h or 'yesterday 14:05'")
    weekday = _index_of(words[0], WEEKDAYS) if words else None
    words = words[weekday is not None :]
    names = [
        word
        for word in words
        if word.isalpha() and len(word) <= 5 and word != "today" and not _index_of(word, MONTHS)
    ]
    name = names[0] if len(names) == 1 and has_clock and zone is None else ""
    now = datetime.fromtimestamp(now_ms / 1000, zone)
    days = _days_of([word for word in words if word != name], now.date())
    if len(days) > 1:
        days = [day for day in days if _has_passed(datetime.combine(day, clock, zone), now_ms)]
    if not days or weekday not in (None, days[0].isoweekday()):
        raise InvalidTime(f"does not name one day; {EXAMPLES}")
    moment = datetime.combine(days[0], clock, zone)
    return _unix_ms(moment if zone else _localized(moment, name))


def _with_colons(text: str) -> str:
    """Rewrite a date that starts with its year as `2026-03-01`, and the time after it as ` 14:05:00`."""
    match = re.search(rf"(?<![\d.,:+-]){YEAR_FIRST.pattern}", text)
    if not match or not (match["dash"] or len(match["month"] + match["day"]) == 4):
        return text
    rest = match["rest"]
    if re.fullmatch(r"t\d\d-\d\d", rest):
        raise InvalidTime("could end with minutes or with an offset; write the time as 14:05 or 14:00-05:00")
    if clock := CLOCK_AFTER_DATE.match(rest):
        hour, _, minute, second, fraction = clock.groups("")
        rest = f"{hour}:{minute or '00'}:{second or '00'}{fraction}{rest[clock.end() :]}"
    rest = re.sub(r"^[-_t](?=\d)", "", rest)
    return f"{text[: match.start()]}{match['year']}-{match['month']}-{match['day']} {rest}"


def _clock_of(match: re.Match[str]) -> time:
    hour = int(match["hour"])
    if match["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour = hour % 12 + 12 * (match["half"] == "p")
    microseconds = int((match["fraction"] or ".")[1:7].ljust(6, "0"))
    return time(hour, int(match["minute"] or 0), int(match["second"] or 0), microseconds)


def _split_zone(text: str) -> tuple[timezone | None, str]:
    """Return the offset that is in `text`, and the rest of the text."""
    match = ZONE.search(text)
    if not (match and match[0]):
        return None, text
    sign, hours, minutes = match.groups("0")
    offset = timedelta(hours=int(hours), minutes=int(minutes))
    return timezone(-offset if sign == "-" else offset), f"{text[: match.start()]} {text[match.end() :]}"


def _index_of(word: str, names: str) -> int | None:
    """Return the position, from 1, of the name that `word` is or abbreviates."""
    word = word.removesuffix(".")
    return next(
        (at for at, name in enumerate(names.split(), 1) if len(word) > 2 and name.startswith(word)), None
    )


def _days_of(words: list[str], today: date) -> list[date]:
    """Return the day that the words name, or the latest days that they may name, newest first."""
    text, yesterday = " ".join(words), today - timedelta(days=1)
    if relative := {"": [today, yesterday], "today": [today], "yesterday": [yesterday]}.get(text):
        return relative
    if match := re.fullmatch(r"(\d{4})-(\d\d?)-(\d\d?)", text):
        return [date(*map(int, match.groups()))]
    if match := YEAR_LAST.fullmatch(text):
        day = int(match[1])
        month = int(match[3])
        year = int(match[4])
        if match[2] != "." and day != month and max(day, month) <= 12:
            readings = f"{date(year, day, month)} or {date(year, month, day)}"
            raise InvalidTime(f"has the day and the month in an unknown order; write the date as {readings}")
        return [date(year, day, month) if match[2] != "." and month > 12 else date(year, month, day)]
    match = re.fullmatch(r"(?:([a-z]+)\.? (\d\d?)|(\d\d?)\.?[ -]([a-z]+)\.?)(?:[ -](\d{4}))?", text)
    if not match or not (number := _index_of(match[1] or match[4], MONTHS)):
        raise ValueError(text)
    days = []
    for year in [int(match[5])] if match[5] else [today.year, today.year - 1]:
        with suppress(ValueError):  # only one of the years may have February 29
            days.append(date(year, number, int(match[2] or match[3])))
    return days


def _has_passed(moment: datetime, now_ms: int) -> bool:
    return min(_unix_ms(moment.replace(fold=fold)) for fold in (0, 1)) <= now_ms


def _localized(moment: datetime, zone_name: str) -> datetime:
    """Return the one instant at which local clocks show `moment`, under the abbreviation `zone_name` if any."""
    readings = sorted({moment.replace(fold=fold).astimezone() for fold in (0, 1)})
    existing = [reading for reading in readings if reading.replace(tzinfo=None) == moment]
    choices = " or ".join(format_time(_unix_ms(reading)) for reading in readings)
    if not existing:
        raise InvalidTime(f"does not exist here, because the clocks were put forward; use {choices}")
    named = [reading for reading in existing if zone_name in ("", (reading.tzname() or "").lower())]
    if not named:
        raise InvalidTime(
            f"has {zone_name.upper()!r}, which is not this machine's time zone on that day; "
            "give the offset instead, as in '2026-03-01 14:05 -05:00'"
        )
    if len(named) > 1:
        raise InvalidTime(f"occurs twice here, because the clocks were put back; use {choices}")
    return named[0]


def _unix_ms(moment: datetime) -> int:
    return round(moment.timestamp() * 1000)
