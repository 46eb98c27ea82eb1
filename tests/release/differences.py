"""Where today differs from what was released, each with the reason why it breaks nobody.

An entry is either no part of what was promised, or a wrong result that has been mended.
"""

from . import SCHEMA_3

LOSSES = {
    "answers > commands > keyspace create: primary > primary: was string, is null": (
        "the answer does not wait for the first lease; 66f572b also answers null if the lease is not stored yet"
    ),
}
"""Lines of `losses.py`, as a failing test shows them, without the closing "(since COMMIT)"."""

TESTS = {
    SCHEMA_3: {
        "tests/e2e/test_cli.py::test_a_daemon_that_does_not_start_has_its_exit_code[7-arguments7]": (
            "nobody listened at that seed, so nobody could ask for a ticket: it may only start later"
        ),
        "tests/e2e/test_cli.py::test_the_check_of_imports_can_fail": (
            "how much a command loads is no promise, and the package `protocol` is now `peernode.protocol`"
        ),
        "tests/e2e/test_cli.py::test_tickets_tell_who_came_with_them": (
            "on a slow machine the ticket, good for a minute, is gone by then; test_joining.py has the promise"
        ),
        "tests/e2e/test_cli_keys.py::test_what_is_no_duration": (
            "`5` and `1h30m` were refused, and are what they say now"
        ),
    }
}
"""Old tests of each release that are not run."""

README: dict[str, dict[str, str]] = {}
"""Words of the README of each release, and what takes their place before its blocks are run. A comment says why."""
