"""No code decides by the wording of a message, so that any message can be reworded.

The rule finds the common forms: a comparison or a string search whose operand is a phrase, a constant that holds a
phrase, or a literal that is matched against an error's message.
"""

import ast
import re
from functools import cache

import pytest

from .source_files import ROOT, assert_none, nodes_of, python_files, tree_of, violation

EXCEPTIONS = {
    ("peernode/migrations/losses.py", "line"): "old files hold these sentences without a kind",
    ("peernode/migrations/sql_sync.py", "reason"): "old tables hold these sentences without a kind",
    ("peernode/frontends/redis/lua/worker.py", "not enough memory"): "Lua has no error codes",
    ("peernode/bridges/sqlite_damage.py", "TREE_HEADING"): "SQLite's findings have no codes",
    ("peernode/bridges/sqlite_damage.py", "UNUSED_PAGE"): "SQLite's findings have no codes",
    ("peernode/bridges/sqlite_damage.py", "MISSING_ROW"): "SQLite's findings have no codes",
    ("peernode/features/leaves/phrases.py", "MEMBER_TROUBLE"): "a leaf's report has problems only as text",
    (
        "peernode/features/leaves/phrases.py",
        "MEMBER_CLOCK_ADVICE",
    ): "a leaf's report has problems only as text",
    ("peernode/features/leaves/phrases.py", "is for a node"): "the refusal of a ticket has no kind",
    ("peernode/cli/commands/demo.py", "hello from a"): "this is a stored value, not a message",
    ("peernode/cli/formats/detect.py", "BACKUP_NOTE"): "this only keeps a note from being added twice",
    ("peernode/bridges/sql_sync/syncer.py", "RECREATED"): "this is a stored state, which is never shown",
}
"""The reason for each permitted match, by file and a part of the expression."""

SEARCHES = {
    *("startswith", "endswith", "removeprefix", "removesuffix", "find", "index"),
    *("split", "rsplit", "partition", "rpartition", "search", "match", "fullmatch"),
}
MESSAGE = re.compile(r"(.*\.)?(message|hint|detail)|(str|repr)\((error|failure|problem|cause)\)")
PHRASE = re.compile(r"[A-Za-z]{2} [a-z`]")
REDIS_ERROR_CODE = re.compile(r"[A-Z]+ ")


def literals(node):
    """Return the string literals that an operand consists of."""
    if isinstance(node, ast.Tuple | ast.List | ast.Set | ast.JoinedStr):
        parts = node.values if isinstance(node, ast.JoinedStr) else node.elts
        return [text for part in parts for text in literals(part)]
    if isinstance(node, ast.Constant) and isinstance(node.value, str | bytes):
        return [node.value if isinstance(node.value, str) else node.value.decode("latin-1")]
    return []


def phrase_constants(tree):
    """Return the names that a module binds to a phrase."""
    names = set()
    for assignment in (it for it in tree.body if isinstance(it, ast.Assign)):
        target, value = assignment.targets[0], assignment.value
        is_unpacked = isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple)
        for name, bound in zip(target.elts, value.elts, strict=False) if is_unpacked else [(target, value)]:
            is_text = isinstance(bound, ast.JoinedStr) or isinstance(getattr(bound, "value", None), str)
            if is_text and any(map(PHRASE.search, literals(bound))):
                names.add(ast.unparse(name))
    return names


@cache
def source_files():
    return python_files("peernode", "protocol")


def operands(node):
    if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.Eq | ast.NotEq | ast.In | ast.NotIn):
        return [node.left, *node.comparators]
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in SEARCHES:
        return [node.func.value, *node.args[:2]]
    return []


def matches_wording(node, constants):
    parts = [
        part for it in operands(node) for part in (it.elts if isinstance(it, ast.Tuple | ast.Set) else [it])
    ]
    is_search_of_literal = isinstance(node, ast.Call) and parts and literals(parts[0])
    if not parts or is_search_of_literal:
        return False
    texts = [text for it in parts for text in literals(it) if not REDIS_ERROR_CODE.fullmatch(text)]
    names = [ast.unparse(it) for it in parts]
    has_word = any(re.search("[A-Za-z]", it) for it in texts)
    return (
        any(map(PHRASE.search, texts))
        or not constants.isdisjoint(names)
        or (has_word and any(map(MESSAGE.fullmatch, names)))
        or any(re.fullmatch(r"[A-Z_]+\.(message|hint)", it) for it in names)
    )


def matches():
    """Yield the file, line and code of each decision by wording."""
    shared = {name for path in source_files() for name in phrase_constants(tree_of(path))}
    for path in source_files():
        tree = tree_of(path)
        imported = {it.name for node in tree.body if isinstance(node, ast.ImportFrom) for it in node.names}
        constants = phrase_constants(tree) | (imported & shared)
        for node in nodes_of(path):
            if matches_wording(node, constants):
                yield path, node.lineno, ast.unparse(node)


@pytest.mark.slow
def test_no_code_decides_by_the_wording_of_a_message():
    """Only the parser of released messages and the listed exceptions match text, and each exception is needed."""
    unused, broken = set(EXCEPTIONS), []
    for path, line, code in matches():
        excused = {(name, part) for name, part in EXCEPTIONS if path == ROOT / name and part in code}
        unused -= excused
        if not excused:
            broken.append(violation(path, line, code))
    assert_none(iter(broken))
    assert not unused


@pytest.mark.parametrize(
    ("code", "is_match"),
    [
        ("'no HELLO within' in reason", True),
        ("'wait_ms' not in error.message", True),
        ("str(error).startswith('locked')", True),
        ("re.search('is dead', line)", True),
        ("line.endswith(SUFFIX)", True),
        ("reason in (SUFFIX, other)", True),
        ("result.message != UNKNOWN_CALL.message", True),
        ("error.code == 'invalid'", False),
        ("str(failure).startswith('NOPERM ')", False),
        ("'get set del'.split()", False),
        ("message != previous", False),
    ],
)
def test_rule_finds_the_common_forms(code, is_match):
    """The rule flags matches of phrases and messages, but not of codes or of two variables."""
    constants = phrase_constants(ast.parse("SUFFIX = '; see the log'"))
    assert matches_wording(ast.parse(code, mode="eval").body, constants) == is_match
