"""The documents, the source and the tests use the standard terms of docs/glossary.md."""

import io
import re
import tokenize

import pytest

from .source_files import ROOT, files, python_files, text_of

RETIRED = {
    "anew": "again",
    "mend(s|ed|ing)?": "repair",
    "markers?": "tombstone",
    "folders?": "directory",
    "the roll": "manifest",
    "omens?": "advisory",
    "errands?": "forwarded write",
    "reigns?": "term",
    "convoys?": "write batch",
    "census": "scrub",
    "offspring": "process tree",
    "strangers?": "unauthenticated connection",
    "goodbyes?": "graceful leave",
    "expel(s|led|ling)?": "revoke",
    "(stands?|stood|standing) still": "is paused",
    "(go|goes) along": "is replicated",
    "(calls?|called) dead": "declared dead",
    "in vain": "unsuccessfully",
    "(some|no|every|any)body|whoever": "the noun: a client, a member, a process",
    "chores?": "background task",
    "testimony": "observer report",
    "ripen?": "confirmed",
    "heirs?": "replacement",
    "upkeep": "automatic replacement, maintenance",
    "catalogue": "method table",
    "farewell": "shutdown",
    "misfits?": "incompatible row",
    "entrust(s|ed)?": "forward",
    "tall(y|ies|ying)": "digest, count",
}
"""Patterns of words that are no longer used, and what to write instead."""

ANY_RETIRED = re.compile(rf"\b(?:{'|'.join(RETIRED)})\b")

EXCEPTIONS = {
    ("*.md", "FOLDER"): "a column of `files status`",
    ("*.py", "entry_marker"): "an index in released databases",
    ("peernode/responses.py", "markers:"): "a JSON field of `status`",
    ("peernode/responses.py", "written_anew:"): "a JSON field of `status`",
    ("peernode/responses.py", "mend:"): "a JSON field of `health` and `doctor`",
    ("cli/commands/doctor.py", "mend:"): "a JSON field of `doctor`",
    ("cli/commands/doctor.py", "mend="): "a JSON field of `doctor`",
    ("cli/commands/files.py", "folder"): "an argument name in the JSON description of the commands",
    ("cli/aliases.py", "expel ban kick"): "words for which the command line suggests `revoke`",
    ("runtime/disk_health.py", "folder="): "a field of the log event `store.slow`",
    ("sql_keep/shared/page*.py", "reigns"): "a field of `FileHead`, which is stored with its field names",
    ("sql_sync/syncer.py", "made anew"): "a value that `sql sync` stores in the user's database",
    ("workloads/counters.py", "tallies {swarm.seed}"): "a random seed, on which pinned runs depend",
    ("tests/*.py", "get_closest_marker"): "pytest's API",
    ("tests/*.py", "iter_markers"): "pytest's API",
    ("tests/platforms/conftest.py", "add_marker"): "pytest's API",
}
"""Maps a path pattern and the text that those files may contain to the reason."""

QUOTED_NAMES = re.compile(r"`[\w.]+`|`\{[^`]*\}`|\]\([^)]*\)")
"""Matches the parts of a document that may cite released names: quoted names, field lists and link targets."""

LITERAL_NAMES = re.compile(r"""`[\w.]+`|(?<!")"[\w.]+"|'[\w.]+'""")
"""Matches the names that a comment or string quotes, such as a dictionary key in an f-string."""

WORD_BREAK = re.compile(r"[_\d]|(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


def retired_in(text):
    """Return the retired words in `text`, with their replacements. Identifiers are split into words."""
    words = " ".join(WORD_BREAK.sub(" ", text).lower().split())
    return [
        f"{found[0]!r} (write: {better})"
        for found in ANY_RETIRED.finditer(words)
        for pattern, better in RETIRED.items()
        if re.fullmatch(pattern, found[0])
    ]


def retired_in_code(source):
    """Yield the line number and the finding for each retired word in Python source.

    String literals without a space are exempt, because they hold released field, event and file names.
    """
    if not retired_in(source):  # tokenizing is slow, and few files need it
        return
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type in (tokenize.NAME, tokenize.COMMENT) or " " in token.string or '"""' in token.string:
            for word in retired_in(LITERAL_NAMES.sub("-", token.string)):
                yield token.start[0], word


def without_exceptions(path, text):
    for pattern, allowed in EXCEPTIONS:
        if allowed in text and path.match(pattern):
            text = text.replace(allowed, "allowed")
    return text


def test_no_document_has_a_retired_word():
    """The Markdown files, the other files in docs/ and the dashboard contain no retired word."""
    assert [
        f"{path.relative_to(ROOT)}: {word}"
        for path in files()
        if path.suffix in (".md", ".html") or ROOT / "docs" in path.parents
        for word in retired_in(QUOTED_NAMES.sub("-", without_exceptions(path, text_of(path))))
    ] == []


def test_no_code_has_a_retired_word():
    """No identifier, docstring, comment or message in the source or the tests contains a retired word."""
    assert [
        f"{path.relative_to(ROOT)}:{line}: {word}"
        for path in python_files()
        if not path.samefile(__file__)
        for line, word in retired_in_code(without_exceptions(path, text_of(path)))
    ] == []


def test_no_file_name_has_a_retired_word():
    """No file or directory is named with a retired word."""
    assert [path for path in files() if retired_in(str(path.relative_to(ROOT)))] == []


@pytest.mark.parametrize(("pattern", "allowed"), EXCEPTIONS)
def test_exception_is_used_and_limited_to_its_files(pattern, allowed):
    """An exception must be removed once its text is gone, and it does not apply to other files."""
    assert any(allowed in text_of(it) for it in files() if it.match(pattern) and not it.samefile(__file__))
    assert retired_in(without_exceptions(ROOT / "other.html", allowed))


@pytest.mark.parametrize(
    ("source", "is_rejected"),
    [
        ('fail(f"{name} stands still")', True),
        ('assert x, "nobody answers"', True),
        ('def x():\n    """The node stands\n    still."""', True),
        ('"""Markers."""', True),
        ("x = 1  # mended later", True),
        ("def drop_markers(): ...", True),
        ("class DataFolder: ...", True),
        ("class SQLMisfit: ...", True),
        ("x(REIGNS_MAX)", True),
        ("x(folder2=1)", True),
        ("import digests as tally", True),
        ("recommend(incrementally, theirs)", False),
        ("print(f\"{status['markers']} tombstones\")", False),
        ('log("clock.mended", text="we recommend the field `markers`")', False),
    ],
)
def test_check_finds_retired_words_but_not_released_names(source, is_rejected):
    """Identifiers and prose are checked. Quoted names and parts of longer words are not."""
    assert any(retired_in_code(source)) == is_rejected
