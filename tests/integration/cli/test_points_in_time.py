"""The points in time that options accept and that commands print, in several time zones."""

import time
from datetime import datetime

import pytest

from peernode.text.point_in_time import InvalidTime, format_time, parse_time

NEW_YORK, KOLKATA, LORD_HOWE = "America/New_York", "Asia/Kolkata", "Australia/Lord_Howe"
POSIX_NEW_YORK = "EST5EDT,M3.2.0,M11.1.0"


def unix_ms(text):
    return round(datetime.fromisoformat(text).timestamp() * 1000)


NOW_MS = unix_ms("2026-03-01T15:00-05:00")


@pytest.fixture
def use_zone():
    with pytest.MonkeyPatch.context() as patch:

        def use(zone):
            patch.setenv("TZ", zone) if zone is not None else patch.delenv("TZ")
            time.tzset()

        yield use
    time.tzset()


READINGS = {
    "2026-03-01T14:05-05:00": (
        *(
            "14:05",
            "2:05 PM",
            "2:05pm",
            "today 14:05",
            "19:05Z",
            "14:05 EST",
            "55m",
            "55 minutes ago",
            "-55min",
        ),
        *(
            "2026-03-01T19:05:00.000Z",
            "'2026-03-01 19:05 UTC'",
            "2026-03-01t14:05-05:00\r\n",
            "2026-03-01 14:05",
        ),
        *("@1772391900", "1772391900", "1772391900000", "202603011405", "20260301140500", "20260301T190500Z"),
        *("2026-03-01_14-05", "2026-03-01-14-05-00", "20260301-140500", "2026-03-01 14.05", "2026/3/1 14:05"),
        *(
            "Sun Mar  1 14:05:00 EST 2026",
            "Sun 01 Mar 2026 02:05:00 PM EST",
            "Sun Mar  1 07:05:00 PM UTC 2026",
        ),
        *("Sun, 01 Mar 2026 20:05:00 +0100", "Sun Mar 1 14:05:00 2026 -0500", "Mon Mar 2 06:05:00 +11 2026"),
        *("Mar  1 14:05", "2026-03-01 20:05:00.000000000 +0100", "Mar 01 14:05:00.000000", "1 March 14:05"),
        *(
            "Sun 2026-03-01 14:05:00 EST",
            "2026-03-02T00:35:00+0530",
            "2026-03-01 21:05 UTC+2",
            "01.03.2026 14:05",
        ),
        *(
            "1-Mar-2026 14:05",
            "March 1, 2026 at 2:05\u202fPM",
            "2026-03-01 2:05 PM",
            "2026-03-01 14:05\u221205",
        ),
    ),
    "2026-02-28T16:00-05:00": (
        "16:00",
        "4 pm",
        "yesterday 16:00",
        "2/28/2026 4:00:00 PM",
        "28/02/2026 16:00",
    ),
    "2026-03-01T00:00-05:00": ("2026-03-01", "20260301", "Mar  1  2026", "12:00 AM", "0:00"),
    "2025-12-31T23:59-05:00": ("Dec 31 23:59",),
    "2026-03-01T15:00-05:00": ("now", "0s"),
    "2025-11-02T01:30-04:00": ("2025-11-02 01:30 EDT",),
    "2025-11-02T01:30-05:00": ("Sun Nov  2 01:30:00 EST 2025",),
}


@pytest.mark.parametrize("zone", [NEW_YORK, POSIX_NEW_YORK])
def test_times_as_people_type_and_paste_them(use_zone, zone):
    """Ages, and the formats of `date`, `ls`, `stat`, `journalctl`, git, file names and spreadsheets are read."""
    use_zone(zone)
    for expected, texts in READINGS.items():
        for text in texts:
            assert parse_time(text, NOW_MS) == unix_ms(expected), text


@pytest.mark.parametrize(
    ("zone", "remedy", "texts"),
    [
        (NEW_YORK, "with its unit", ["14.05", "1405", "90", "46082,5868"]),
        (NEW_YORK, "@SECONDS", ["2030030114"]),
        (NEW_YORK, "2026-03-01 or 2026-01-03", ["03/01/2026", "3/1/2026 2:05 PM"]),
        (NEW_YORK, "14:00-05:00", ["2026-03-01T14-05"]),
        (NEW_YORK, "give the offset", ["14:05 CET", "2026-03-01 14:05 EDT", "Sun Mar  1 14:05:00 IST 2026"]),
        (NEW_YORK, "such as", ["", "yesterday", "Mon Mar 1 14:05 2026", "3/1/26 14:05", "25:00", "13:00 pm"]),
        (
            NEW_YORK,
            "such as",
            ["2026-02-30", "14:5", "14h05", "14:05 +99", "2026-03", "9" * 5000, "14:05 14:06"],
        ),
        (NEW_YORK, "twice.*01:30:00.000-04:00 or .*01:30:00.000-05:00", ["2025-11-02 01:30", "Nov 2 01:30"]),
        (POSIX_NEW_YORK, "does not exist", ["2025-03-09 02:30"]),
        (LORD_HOWE, r"twice.*\+11:00 or .*\+10:30", ["2025-04-06 01:45"]),
        (LORD_HOWE, "does not exist", ["2025-10-05 02:15"]),
    ],
)
def test_ambiguous_times_are_refused_with_a_remedy(use_zone, zone, remedy, texts):
    """Text with two readings or none is never guessed at."""
    use_zone(zone)
    for text in texts:
        with pytest.raises(InvalidTime, match=remedy):
            parse_time(text, NOW_MS)


@pytest.mark.parametrize("zone", [NEW_YORK, KOLKATA, LORD_HOWE, POSIX_NEW_YORK, "<+0545>-5:45", "", None])
def test_printed_times_can_be_pasted(use_zone, zone):
    """A printed time is local, and is read as the same instant, also while the clocks change."""
    use_zone(zone)
    for day in ("2025-03-09", "2025-04-05", "2025-10-04", "2025-11-02"):
        for at_ms in range(start_ms := unix_ms(f"{day}T00:00:00.123Z"), start_ms + 86_400_000, 900_000):
            text = format_time(at_ms)
            assert text.startswith(time.strftime("%Y-%m-%dT%H:%M", time.localtime(at_ms // 1000)))
            assert parse_time(text, NOW_MS) == at_ms
