"""Checks the tables and the worked hex example of the specification and other documents against the code.

Every table row must be correct. The tables of messages, fields, close reasons, methods and error codes must also be
complete.
"""

import re
from hashlib import sha256

import msgspec
import pytest

from peernode import limits as runtime_limits
from peernode.client.errors import EXIT_CODES
from peernode.frontends.dispatch import METHODS
from peernode.protocol import limits as protocol_limits
from peernode.protocol import versions
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import CloseReason
from peernode.protocol.identity import certificates
from peernode.protocol.identity.keys import Ed25519Keys, NodeKey
from peernode.protocol.identity.tickets import JoinChallenge, Ticket, answer_challenge, id_of
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, define
from peernode.protocol.membership.table import MemberTable
from peernode.protocol.replica.entry import hashes_of, to_rows, version_text
from peernode.protocol.replica.replica import Batch
from peernode.protocol.types import node_text
from peernode.protocol.wire.envelope import EnvelopeHeader, EnvelopeSigner
from peernode.protocol.wire.frames import HEADER, FrameKind
from peernode.protocol.wire.hello import Handshake, Hello, close_frame
from peernode.protocol.wiring import build_registry

from .reference.limits import with_unit
from .reference.pages import PAGES
from .reference_tables import ROOT, SOCKET, names_under, rows_under
from .source_files import assert_none, lines_with

SPECIFICATION = (ROOT / "protocol" / "README.md").read_text()

RUN = 1_700_000_000_000


# Tables


def test_every_message_is_specified() -> None:
    """The specification lists each message's number, name, stream, first version, bulk flag and fields."""
    specified = {
        heading: names_under(SPECIFICATION, f"### {heading}")
        for heading in re.findall(r"^### (\d+ .*)$", SPECIFICATION, re.MULTILINE)
    }

    assert specified == {
        f"{route.number} {route.payload.__name__} · {route.stream.value} · since {route.since}"
        + (" · bulk" if route.bulk else ""): list(route.payload.__struct_fields__)
        for route in sorted(build_registry().routes.values(), key=lambda route: route.number)
    }


@pytest.mark.parametrize(
    ("heading", "struct"), [("**HELLO**", Hello), ("A message is a frame", EnvelopeHeader)]
)
def test_the_outer_structures_are_specified(heading: str, struct: type[msgspec.Struct]) -> None:
    """The specification lists the fields of HELLO and of the envelope's body in the correct order."""
    assert names_under(SPECIFICATION, heading) == list(struct.__struct_fields__)


def test_frame_kinds_are_specified() -> None:
    """The specification lists every frame kind with its number."""
    rows = rows_under(SPECIFICATION, "`length` does not count")
    assert [(row[0], row[1]) for row in rows] == [(str(kind.value), kind.name) for kind in FrameKind]


def test_every_close_reason_is_specified() -> None:
    """The specification lists every close reason, because any of them can be sent to a peer."""
    assert names_under(SPECIFICATION, "## Close reasons") == [fault.value for fault in CloseReason]


def test_the_table_of_versions_matches_the_code() -> None:
    """The specification lists exactly the features of versions.py, and its title names the highest version."""
    specified = [
        (name.strip("`"), int(version)) for version, name, _ in rows_under(SPECIFICATION, "## Versions")
    ]

    assert specified == [
        (name, version) for name, version in vars(versions).items() if name.endswith("_SINCE")
    ]
    assert SPECIFICATION.startswith(
        f"# The peer protocol, versions {versions.PROTOCOL_MIN} to {versions.PROTOCOL_MAX}\n"
    )


def test_documented_limits_match_the_code() -> None:
    """Each limit that the specification quotes has the same value in the code."""
    limits = vars(protocol_limits) | vars(runtime_limits)
    for name, value, *_ in rows_under(SPECIFICATION, "## Limits"):
        assert value == str(limits[name.strip("`")]), name


def test_every_method_is_documented() -> None:
    """The RPC reference has one row for each socket method."""
    assert sorted(names_under(SOCKET, "## Methods")) == sorted(METHODS)


def test_documented_exit_codes_match_the_code() -> None:
    """The RPC reference has the correct exit code for every error code that does not exit with 1."""
    documented = {row[0].strip("`"): int(row[1]) for row in rows_under(SOCKET, "## Errors")}

    assert {code: exit_code for code, exit_code in documented.items() if exit_code != 1} == EXIT_CODES


def test_example_features_list_all_their_files() -> None:
    """For its two example features, docs/internals/extending.md links to every source file that mentions them."""
    rows = rows_under((ROOT / "docs/internals/extending.md").read_text(), "## Two examples")
    assert len(rows) == 2
    for feature, *places in rows:
        names = "|".join(re.findall(r"`(\w+)`", feature))
        documented = {
            (ROOT / "docs/internals" / link).resolve() for link in re.findall(r"\]\((.+?)\)", "".join(places))
        }
        code = [path for directory in ("protocol", "peernode") for path in (ROOT / directory).rglob("*.py")]
        mentioning = {path.resolve() for path in code if re.search(rf"\b({names})\b", path.read_text())}
        assert mentioning <= documented, feature


# The manual


def test_pages_for_users_link_to_no_source() -> None:
    """The guides, operations pages and references state each rule, instead of linking to the code that has it."""
    pages = [
        page for part in ("guide", "operations", "reference") for page in (ROOT / "docs" / part).glob("*.md")
    ]
    assert_none(lines_with(r"\]\((\.\./)+(peernode|protocol)\b(?![^)]*\.md[#)])", pages))


def test_the_manual_is_short() -> None:
    """Without its generated pages, the manual has fewer than 80,000 words, and the benchmarks fewer than 2,800."""
    generated = {ROOT / "docs/reference" / name for name in ("cli.md", "limits.md", "log-events.md")}
    pages = set((ROOT / "docs").rglob("*.md")) - generated
    assert sum(len(page.read_text().split()) for page in pages) < 80_000
    assert len((ROOT / "docs/benchmarks.md").read_text().split()) < 2_800


# Generated pages


@pytest.mark.parametrize("name", PAGES)
def test_generated_reference_is_current(name: str) -> None:
    """Each generated reference page matches the code."""
    is_current = (ROOT / name).read_text() == PAGES[name]()
    assert is_current, f"{name} is out of date; run: .venv/bin/python -m tests.reference"


@pytest.mark.parametrize(
    ("name", "value", "shown"),
    [
        ("VALUE_BYTES_MAX", 256 * 1024, "256 KiB"),
        ("PATTERN_BYTES_MAX", 2100, "2,100 bytes"),
        ("RECORD_BYTES_PER_S_MAX", 65536, "64 KiB/s"),
        ("CONFLICT_LOG_PER_S", 10, "10/s"),
        ("REQUESTS_KEPT_MS", 600_000, "10 min"),
        ("REQUEST_CPU_S_PER_KEY", 0.00025, "0.25 ms"),
        ("HTTP_WAIT_S", 75.0, "75 s"),
        ("TOMBSTONES_KEPT", 200_000, "200,000"),
    ],
)
def test_a_limit_is_shown_in_its_unit(name: str, value: float, shown: str) -> None:
    """The reference of limits takes the unit from the name, and never rounds a value."""
    assert with_unit(name, value) == shown


# The worked example


def test_worked_example_matches_the_code() -> None:
    """The code produces exactly the specification's example bytes, which other implementations test against."""
    printed = "".join(format_value(name, value) for name, value in example().items())

    (shown,) = re.findall(r"^```text example\n(.*?)^```$", SPECIFICATION, re.MULTILINE | re.DOTALL)
    assert shown == printed


def format_value(name: str, value: bytes | str) -> str:
    """Format a labeled value for the worked example, with bytes in hex and 64 characters per line."""
    text = value.hex() if isinstance(value, bytes) else value
    lines = [text[at : at + 64] for at in range(0, len(text), 64)]
    return "".join(f"{name if at == 0 else '':<27}{line}\n" for at, line in enumerate(lines))


def example() -> dict[str, bytes | str]:
    """Return the values of the specification's worked example in protocol order, computed from fixed seeds."""
    cluster, key_a, key_b = (NodeKey.from_seed(bytes([number]) * 32) for number in (1, 2, 3))
    chains_a = certificates.issue_first_chains(cluster.private, key_a.node_id)
    a = Ed25519Keys(key_a, chains_a)
    b = Ed25519Keys(key_b, a.issue(key_b.node_id))
    hello_a = Hello(9, 9, a.cluster_id, a.node_id, RUN, 0, RUN, bytes([6]) * 16)
    hello_b = Hello(9, 9, b.cluster_id, b.node_id, RUN, RUN - 1, RUN, bytes([7]) * 16)
    registry = build_registry()
    dialler = Handshake(a, registry, hello_a, b.node_id, dialled=True)
    listener = Handshake(b, registry, hello_b, a.node_id, dialled=False)
    frame_a, frame_b = dialler.hello(), listener.hello()
    confirm, _ = dialler.receive(FrameKind.HELLO, frame_b[HEADER.size :])
    listener.receive(FrameKind.HELLO, frame_a[HEADER.size :])
    _, established = listener.receive(FrameKind.ENVELOPE, confirm[HEADER.size :])
    assert established is not None and established.version == 9
    entry = Entry(define(DEFAULT_KEYSPACE).id, b"k", RUN << 16, a.node_id, RUN, 1, b"v")
    signer = EnvelopeSigner(a, registry, run=RUN)
    batch = signer.sign(Batch(RUN, 1, 1, to_rows([entry])), seq=1, hlc=entry.hlc)
    table = MemberTable(lambda: (a.node_id, RUN, 0))
    ticket = Ticket(id_of(bytes([5]) * 16, a.node_id), bytes([5]) * 16, a.cluster_key, ("127.0.0.1:7755",))
    challenge = JoinChallenge(9, 9, chains_a.chain, bytes([8]) * 16)
    answer = answer_challenge(ticket, key_b, challenge, chains_a.chain[0], bytes([9]) * 16)
    return {
        "cluster public key": a.cluster_key,
        "cluster id": a.cluster_id,
        "A's node id": a.node_id,
        "A's node id as text": node_text(a.node_id),
        "B's node id": b.node_id,
        "sha256 of the root": sha256(chains_a.chain[-1]).digest(),
        "sha256 of A's certificate": sha256(chains_a.chain[0]).digest(),
        "sha256 of A's issuing": sha256(chains_a.issuing[0]).digest(),
        "sha256 of B's certificate": sha256(b.credential[0]).digest(),
        "HELLO of A (06.. nonce)": frame_a,
        "HELLO of B (07.. nonce)": frame_b,
        "CONFIRM of A": confirm,
        "CLOSE of A (timeout, bye)": close_frame(a, CloseReason.TIMEOUT, "bye"),
        "keyspace id of default": entry.keyspace.to_bytes(8, "big"),
        "BATCH of A: k = v": batch,
        "version of that entry": version_text(entry),
        "item hash": hashes_of(entry)[0].to_bytes(16, "big"),
        "table digest of A alone": digest_of(table),
        "ticket": ticket.text(),
        "its proof by B": answer.proof,
        "its signature by B": answer.signature,
    }


def digest_of(table: MemberTable) -> bytes:
    table.note_change()
    return table.digest


def test_pinned_dependencies_name_no_address() -> None:
    """The lock files contain no URL or host, so the user chooses the package index."""
    locks = sorted((ROOT / "bin").glob("requirements*.txt"))
    assert locks
    assert_none(lines_with(r"://|--(extra-)?index-url|--find-links|\b[a-z0-9-]+\.(com|org|net|io)\b", locks))
