"""Accepted differences between the current code and the releases, each with the reason why it is safe.

Each one is either outside the compatibility promise or the fix of an incorrect result.
"""

from typing import NamedTuple

from . import BEFORE_0_3, SCHEMA_3, SCHEMA_4, SCHEMA_6, SCHEMA_7

LOSSES = {
    "answers > commands > keyspace create: primary > primary: was string, is null": (
        "the answer does not wait for the first lease; 66f572b also answers null if the lease is not stored yet"
    ),
    **dict.fromkeys(
        (
            *(
                f"methods of the socket > lock.{it}: ttl_ms was 10000 if not told, is None"
                for it in ("acquire", "renew")
            ),
            *(
                f"import peernode > {client} > members > {it}: ttl was 10.0 if not told, is None"
                for client in ("Client", "TrioClient", "AsyncClient", "Cluster")
                for it in ("acquire", "lock")
            ),
        ),
        "the default lease is still 10 s, unless a member has a network profile, which was new in 0.4",
    ),
}
"""Accepted incompatibilities and their reasons. A key is a line from `compatibility.py`, without "(since COMMIT)"."""

TESTS = {
    SCHEMA_3: {
        "tests/e2e/test_cli.py::test_a_daemon_that_does_not_start_has_its_exit_code[7-arguments7]": (
            "the seed was not listening, so it could not ask for a ticket; it may still start later"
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
    },
    SCHEMA_6: {
        "tests/e2e/cli/test_conventions.py::test_help_lists_one_command_per_line": (
            "it expects exactly the commands of 0.3, and `catalog` is new; today's test has the same promise"
        ),
    },
    SCHEMA_7: {
        "tests/e2e/cli/test_conventions.py::test_help_lists_one_command_per_line": (
            "it expects exactly the commands of 0.4, and `leaf` is new; today's test has the same promise"
        ),
    },
}
"""For each release, the tests that are not replayed against the current code, with the reasons."""


class Rewording(NamedTuple):
    """Text in the tests and pages of some releases, and what replaces it before they are run."""

    releases: tuple[str, ...]
    reason: str
    replacements: dict[str, str]


WORDING = (
    Rewording(
        (SCHEMA_3, SCHEMA_4),
        "the help has one line per command; its layout is not an interface, and programs use `help --json`",
        {"    assert len(lines) <= 24\n": "", "^.{{8}}  ([a-z]+ )*{name} ": "^  {name} "},
    ),
    Rewording(
        BEFORE_0_3,
        "the demo's narration is for people; programs use `demo --json`, which keeps its fields",
        {
            "Three daemons on this machine: a makes a cluster, b and c join through a's address.": (
                "Start three local nodes: node a creates a cluster, and nodes b and c join it."
            ),
            "3. b is killed (kill -9): it cannot say goodbye.": (
                "5. Crash node b with kill -9. The other nodes detect the failure."
            ),
            "a says b is dead after ... ms:": "node a reports b as dead after ... ms\n   node a says why:",
            "Everything held. ... s in all.": "All checks passed in ... s.",
        },
    ),
    Rewording(
        (SCHEMA_4,),
        "only the text of these errors changed; their error codes and exit codes are the same",
        {
            "error: 1 s are over": "error: timed out after 1 s",
            "versions that wait for a decision": "versions in an unresolved conflict",
            "--take VERSION settles it": "--take VERSION resolves the conflict",
            "the limit of a value": "the maximum size of a value",
            "is no cluster key: it has": "is too large to be a cluster key: it has",
        },
    ),
    Rewording(
        (SCHEMA_3, SCHEMA_4),
        "a hint is advice for people; the failed transaction still exits with 6",
        {"read it again and decide anew": "read the keys again, and retry based on their current values"},
    ),
    Rewording(
        BEFORE_0_3,
        "`invite` prints this notice on stderr; the command that it prints on stdout is unchanged",
        {"good for 1 node until": "valid for 1 node until", "; run there:": "; run this on the new machine:"},
    ),
    Rewording(
        (SCHEMA_4,),
        "these are notices on stderr, which --quiet suppresses; the results on stdout are unchanged",
        {
            "dropped 1 here, and told every other node": (
                "removed 1 from this node's cache, and notified the other nodes"
            ),
            "ed 1 keys, ": "ed 1 key, ",
            "good for 1 program until": "valid for 1 client until",
            "\nended...": "\nstopped all nodes...",
            "what was written meanwhile may be in it or not": (
                "writes made during the backup may or may not be included"
            ),
            "left as they are, since they exist: 1; --overwrite takes those of the file": (
                "existing keys left unchanged: 1; use --overwrite to replace them"
            ),
            "PREFIX is no pattern; to list what begins so": (
                "PREFIX is not a pattern; to list keys by prefix, omit the *"
            ),
        },
    ),
    Rewording(
        (SCHEMA_3, SCHEMA_4),
        "these stderr notices are for people, and both 0.1 releases quote them",
        {
            "; ^C ends it": "; press Ctrl-C to stop",
        },
    ),
    Rewording(
        BEFORE_0_3,
        "only the text of this error changed; its error code and exit code are the same",
        {"no key 'no/such' here": "no key 'no/such' in this keyspace"},
    ),
    Rewording(
        (SCHEMA_6, SCHEMA_7),
        "only the text of this error changed; its error code and exit code are the same",
        {"'no/such' here: the key was not found in this keyspace": "'no/such' in this keyspace"},
    ),
    Rewording(
        (SCHEMA_7,),
        "a comment suggests the unit's name, and 0.4 suggested the same one for different directories and databases",
        {
            f"peernode-{it}.service, then: systemctl enable --now peernode-{it}": (
                f"peernode-{it}-...service, then: systemctl enable --now peernode-{it}-..."
            )
            for it in ("files", "sql")
        },
    ),
)
"""Changes of wording only. The released tests still run, and check the new text instead of the old."""
