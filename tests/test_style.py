"""Style rules enforced as tests, so that reviewers need not check them.

Each violation is reported as `file:line: text`. If a rule gets in the way, change it here instead of working around
it.
"""

import ast
import builtins
import re
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import click
import pytest

import peernode
from peernode.cli.root import MODULES, root
from peernode.client import errors
from peernode.method_table import METHOD_TABLE

from .branch_count import branch_count
from .source_files import (
    ROOT,
    assert_none,
    code_lines,
    files,
    imported,
    lines_with,
    matching_nodes,
    module_parts,
    nodes_of,
    python_files,
    text_of,
    tree_of,
    violation,
)
from .speed_assertions import speed_assertions

LINES_MAX = 500
LENGTH_EXCEPTIONS = {
    "tests/e2e/claims/rows.py": "`FAULTS` is one table, with a short function for each row",
    "peernode/store/reads/table_reader.py": "`TableReader` answers each query from SQLite and the journal",
    "peernode/bridges/files/merge.py": "`PathMerger` reconciles a path with its versions in the keyspace",
    "peernode/bridges/files/mirror.py": "`DirectoryMirror` decides when each path is examined and merged",
    "peernode/bridges/sql_keep/failover/roles.py": "`SqliteFailover` switches a file between standby and writer",
    "protocol/membership/membership.py": "`Membership` applies every event that can change a member's state",
    "protocol/replica/digests.py": "`StoreDigests` keeps the digests equal to the rows of the store",
    "protocol/replica/replica.py": "`Replica` stages every write and merge, and keeps their invariants",
}
"""The files that may exceed `LINES_MAX`, each with the one job of its central class.

A file with two jobs is split instead. Code is never compressed, or moved away from its only user, to fit.
"""

BRANCHES_MAX = 30
"""The most branches that a function of the source may have, as `branch_count` counts them."""

IMPURE = re.compile(
    r"(asyncio|concurrent|fcntl|io|logging|multiprocessing|os|pathlib|queue|random|sched|secrets|select|selectors|"
    r"shutil|signal|socket|sqlite3|ssl|subprocess|sys|tempfile|threading|time|trio|uuid|warnings|"
    r"peernode\.(?!protocol\b)\w+|protocol)(\..*)?"
)
"""Modules that `protocol/` must not import.

They provide clocks, randomness, concurrency, I/O, logging, the rest of the daemon, or a second copy of the package.
"""

IMPURE_CALLS = re.compile(
    r"(time|random|secrets|uuid)\.\w+|.*\b(generate|now|today|utcnow|urandom)|open|print|input"
)
"""Calls that use a clock, randomness or I/O, such as `datetime.now()` or a key's `generate()`."""

FORBIDDEN = tuple(
    "".join(parts) for parts in (("/wo", "rk/"), ("/ro", "ot/"), ("py", "pi.org"), ("npm", "js.org"))
)
"""Strings that no file may contain: machine-specific paths and the hosts of package registries."""


# protocol/ is pure


def test_protocol_has_no_tasks() -> None:
    """`protocol/` has no `async def`, `await`, `async with` or `async for`: the core never waits."""
    waits = (ast.AsyncFunctionDef, ast.Await, ast.AsyncFor, ast.AsyncWith)
    assert_none(matching_nodes(lambda node: isinstance(node, waits), python_files("protocol")))


def test_protocol_imports_no_clock_rng_io_or_log() -> None:
    """`protocol/` imports no module with side effects, except under `if TYPE_CHECKING`."""

    def imports() -> Iterator[str]:
        for path in python_files("protocol"):
            for name, line in imported(path, with_types=False):
                if IMPURE.fullmatch(name):
                    yield violation(path, line, name)

    assert_none(imports())


def test_protocol_calls_no_clock_rng_or_console() -> None:
    """`protocol/` receives time and randomness as arguments, and never calls their modules or does I/O."""

    def is_bad(node: ast.AST) -> bool:
        return isinstance(node, ast.Call) and bool(IMPURE_CALLS.fullmatch(ast.unparse(node.func)))

    assert_none(matching_nodes(is_bad, python_files("protocol")))


def test_only_the_runtime_accesses_the_core() -> None:
    """Outside `protocol/`, only the runtime accesses the core node. Other code uses its query interface."""
    shell_files = [path for path in python_files("peernode") if path != ROOT / "peernode/runtime/runtime.py"]
    assert_none(
        matching_nodes(lambda node: isinstance(node, ast.Attribute) and node.attr == "core", shell_files)
    )


# The code


@pytest.mark.slow
def test_every_module_has_a_docstring() -> None:
    """The first statement of each Python file is a docstring."""
    assert_none(
        violation(path, 1, "no docstring") for path in python_files() if not ast.get_docstring(tree_of(path))
    )


def test_classes_named_in_docstrings_exist() -> None:
    """A class that a docstring quotes, and the member after its dot, are names that the source defines or uses."""
    paths = python_files("protocol", "peernode")
    nodes = [node for path in paths for node in nodes_of(path)]
    known = {getattr(node, field, None) for node in nodes for field in ("name", "id", "attr")}
    known |= {"", "MiB", *dir(builtins)}

    def names_missing_class(node: ast.AST) -> bool:
        if not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            return False
        quoted = re.findall(r"`([A-Z][a-z][A-Za-z]*)(?:\.(\w+))?`", str(node.value.value))
        return not all(known.issuperset(names) for names in quoted)

    assert_none(matching_nodes(names_missing_class, paths))


@pytest.mark.slow
def test_every_test_has_a_docstring() -> None:
    """Each test function has a docstring."""

    def is_bad(node: ast.AST) -> bool:
        is_test = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_")
        return is_test and not ast.get_docstring(node)

    assert_none(matching_nodes(is_bad, python_files("tests")))


def test_no_file_is_too_long() -> None:
    """No Python file has more than `LINES_MAX` lines of code, unless it is a listed exception."""

    def long() -> Iterator[str]:
        for path in python_files():
            count = code_lines(path) if text_of(path).count("\n") >= LINES_MAX else 0
            if count > LINES_MAX and str(path.relative_to(ROOT)) not in LENGTH_EXCEPTIONS:
                yield violation(path, count, f"{count} lines; the limit is {LINES_MAX}")

    assert_none(long())


def test_every_length_exception_is_needed() -> None:
    """Each file in `LENGTH_EXCEPTIONS` exists, and has more than `LINES_MAX` lines of code."""
    assert_none(
        violation(ROOT / name, 1, "remove it from LENGTH_EXCEPTIONS")
        for name in LENGTH_EXCEPTIONS
        if not (ROOT / name).is_file() or code_lines(ROOT / name) <= LINES_MAX
    )


def test_no_function_has_too_many_branches() -> None:
    """No function of the source has more than `BRANCHES_MAX` branches."""
    assert_none(
        violation(path, node.lineno, f"{node.name} has {count} branches; the limit is {BRANCHES_MAX}")
        for path in python_files("protocol", "peernode")
        for node in nodes_of(path)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        if (count := branch_count(node)) > BRANCHES_MAX
    )


def test_no_variable_is_named_it() -> None:
    """Each variable and parameter of the source is named after what it holds."""

    def is_bad(node: ast.AST) -> bool:
        return isinstance(node, ast.Name) and node.id == "it"

    assert_none(matching_nodes(is_bad, python_files("protocol", "peernode")))


def test_no_statement_joins_three_assignments() -> None:
    """No statement of the source has the form `a, b, c = x, y, z`."""

    def is_bad(node: ast.AST) -> bool:
        match node:
            case ast.Assign(targets=[ast.Tuple()], value=ast.Tuple(elts=values)):
                return len(values) >= 3 and not any(isinstance(value, ast.Starred) for value in values)
        return False

    assert_none(matching_nodes(is_bad, python_files("protocol", "peernode")))


def test_no_comment_marks_unfinished_work() -> None:
    """No file has a to-do comment. Unfinished work belongs in the issue tracker."""
    marks = r"\b(TO" r"DO|FIX" r"ME|XX" r"X|HA" r"CK)\b"
    assert_none(lines_with(marks, [path for path in files() if path.suffix in (".py", ".md", ".toml", "")]))


@pytest.mark.slow
def test_no_error_is_swallowed() -> None:
    """No bare `except`, and no `except Exception` (or BaseException) whose body does nothing."""

    def is_bad(node: ast.AST) -> bool:
        if not isinstance(node, ast.ExceptHandler):
            return False
        is_broad = node.type is None or ast.unparse(node.type) in ("Exception", "BaseException")
        does_nothing = all(isinstance(step, ast.Pass | ast.Continue) for step in node.body)
        return node.type is None or (is_broad and does_nothing)

    assert_none(matching_nodes(is_bad, python_files()))


@pytest.mark.slow
def test_tests_do_not_sleep() -> None:
    """Tests wait for conditions with a deadline. Only `tests/waiting.py` may sleep, between polls."""

    def is_bad(node: ast.AST) -> bool:
        if isinstance(node, ast.ImportFrom):
            return node.module == "time" and any(name.name == "sleep" for name in node.names)
        return isinstance(node, ast.Call) and ast.unparse(node.func) == "time.sleep"

    assert_none(matching_nodes(is_bad, [path for path in python_files("tests") if path.name != "waiting.py"]))


@pytest.mark.slow
def test_no_test_asserts_a_speed() -> None:
    """No test or recipe puts an upper bound on real time. Simulators, whose time is virtual, may do so."""
    virtual = set(python_files("tests/sim", "tests/unit"))
    paths = [path for path in python_files("tests", "docs/recipes") if path not in virtual]
    assert_none(
        violation(path, it.lineno, ast.unparse(it))
        for path in paths
        for it in speed_assertions(nodes_of(path))
    )


LIMITS = [path for path in python_files("protocol", "peernode") if path.name == "limits.py"]


def limit_definitions() -> Iterator[tuple[Path, ast.Assign, str, ast.stmt | None]]:
    """Yield the file, the assignment, the name and the following statement of each limit constant."""
    for path in LIMITS:
        body = tree_of(path).body
        for statement, below in zip(body, [*body[1:], None], strict=True):
            if isinstance(statement, ast.Assign):
                yield path, statement, ast.unparse(statement.targets[0]), below


def test_every_limit_has_a_docstring() -> None:
    """Every constant in a limits.py file has a docstring."""

    def has_reason(below: ast.stmt | None) -> bool:
        return (
            isinstance(below, ast.Expr)
            and isinstance(below.value, ast.Constant)
            and isinstance(below.value.value, str)
        )

    assert_none(
        violation(path, bound.lineno, name)
        for path, bound, name, below in limit_definitions()
        if not has_reason(below)
    )


def test_every_limit_is_used() -> None:
    """Every constant in a limits.py file is used elsewhere in the source."""
    code = "\n".join(text_of(path) for path in python_files("protocol", "peernode") if path not in LIMITS)
    words = set(re.findall(r"\w+", code))
    assert_none(
        violation(path, bound.lineno, f"{name} is not used")
        for path, bound, name, _ in limit_definitions()
        if not words.issuperset(re.findall(r"\w+", name))
    )


# Modules


def module_name(path: Path) -> str:
    parts = module_parts(path)
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def test_no_module_is_dead() -> None:
    """Each module is reached by imports from the command line, the pytest plugin, Celery or Django."""
    paths = {module_name(path): path for path in python_files("protocol", "peernode")}
    commands = {
        f"peernode.cli.commands.{module}" for module in MODULES.values()
    }  # loaded by name when they are called
    methods = {
        f"peernode.{function}".rpartition(".")[0]
        for spec in METHOD_TABLE.values()
        for function in (spec.function, f"features.sharding.{spec.sharded}")
    }
    processes = ("peernode.__main__", "peernode.frontends.redis.lua.worker")
    waiting = ["peernode.pytest_plugin", "peernode.testing.keeper_process", *processes, *commands, *methods]
    waiting += [
        "peernode.celery",
        "peernode.django.apps",
        "peernode.django.management.commands.peernode_worker",
    ]
    reached: set[str] = set()
    while waiting:
        name = waiting.pop()
        if name in paths and name not in reached:
            reached.add(name)
            parts = name.split(".")
            waiting += [".".join(parts[:length]) for length in range(1, len(parts))]
            waiting += [found for found, _ in imported(paths[name])]

    assert_none(violation(paths[name], 1, "nothing imports it") for name in sorted(paths.keys() - reached))


def test_no_import_cycles() -> None:
    """The source modules have no import cycles at run time."""
    paths = {module_name(path): path for path in python_files("protocol", "peernode")}
    dependencies: dict[str, set[str]] = {}
    for name, path in paths.items():
        found = {(it, line) for it, line in imported(path, with_types=True) if it in paths}
        # `from . import x` depends on x, not on the package.
        packages = {(it.rpartition(".")[0], line) for it, line in found}
        dependencies[name] = {it for it, _ in found - packages}
    tuple(TopologicalSorter(dependencies).static_order())  # raises CycleError, which names the files


@pytest.mark.slow
def test_nothing_is_imported_from_a_test_file() -> None:
    """Shared helpers and fixtures are in modules that are named after them, and not in a `test_*.py` file."""
    assert_none(
        violation(path, line, name)
        for path in python_files("tests")
        for name, line in imported(path)
        if name.startswith("tests.") and name.rpartition(".")[2].startswith("test_")
    )


def test_public_names_load_and_include_all_errors() -> None:
    """Every name in `peernode.__all__` can be loaded, and every client exception is among them."""
    exported = {getattr(peernode, name) for name in peernode.__all__}

    raised = {
        it for it in vars(errors).values() if isinstance(it, type) and issubclass(it, errors.PeernodeError)
    }
    assert raised <= exported


# Documents


def documents() -> list[Path]:
    return [path for path in files() if path.suffix == ".md"]


def slug(heading: str) -> str:
    """Return the anchor that common Markdown renderers generate for a heading."""
    return re.sub(r"[^\w\- ]", "", re.sub(r"[`*]", "", heading).lower()).replace(" ", "-")


@cache
def anchors_of(path: Path) -> frozenset[str]:
    prose = re.sub(r"^```.*?^```", "", text_of(path), flags=re.MULTILINE | re.DOTALL)
    return frozenset(slug(heading) for heading in re.findall(r"^#+ (.*)$", prose, re.MULTILINE))


def test_relative_links_resolve() -> None:
    """Relative links in all documents name a file that exists, and a heading in it."""

    def broken() -> Iterator[str]:
        for path in documents():
            for number, line in enumerate(text_of(path).splitlines(), 1):
                for target in re.findall(r"\]\(([^)\s]+)\)", line):
                    if "://" in target:
                        continue
                    name, _, anchor = target.partition("#")
                    there = (path.parent / name).resolve() if name else path
                    if not there.exists() or (anchor and anchor not in anchors_of(there)):
                        yield violation(path, number, target)

    assert_none(broken())


def test_every_concept_has_its_command_and_file() -> None:
    """Every command, option and file in the concept table of peernode/README.md exists."""
    page = text_of(ROOT / "peernode/README.md")
    rows = re.findall(r"^\| (.+?) \| `peernode (.+?)` \| \[(.+?)\]", page, re.MULTILINE)
    assert len(rows) > 10

    def broken() -> Iterator[str]:
        for concept, command, file in rows:
            if not (ROOT / file).is_file():
                yield f"{concept}: no file {file}"
            if missing := first_unknown_word(command.split()):
                yield f"{concept}: no {missing} in: peernode {command}"

    assert_none(broken())


@pytest.mark.parametrize(("page", "places_min"), [("architecture.md", 21), ("transactions.md", 9)])
def test_page_with_a_path_is_short_and_names_real_code(page: str, places_min: int) -> None:
    """The page has at most 2,000 words, and each function that it says is in a file is defined there."""
    path = ROOT / "docs/internals" / page
    places = re.findall(r"`([\w.]+)`\s+in\s+\[[^]]+\]\(([^)]+\.py)\)", text_of(path))
    assert len(text_of(path).split()) <= 2000
    assert len(places) >= places_min
    for name, file in places:
        defined = {getattr(it, "name", None) for it in nodes_of((path.parent / file).resolve())}
        assert defined.issuperset(name.split(".")), f"{name} is not in {file}"


def test_every_documented_command_exists() -> None:
    """Every inline `peernode ...` in a document uses an existing command and existing options."""

    def broken() -> Iterator[str]:
        for path in documents():
            prose = re.sub(
                r"\s+", " ", re.sub(r"^```.*?^```", "", text_of(path), flags=re.MULTILINE | re.DOTALL)
            )
            for command_line in re.findall(r"`peernode ([^`]+)`", prose):
                words = [
                    word
                    for word in command_line.partition(" -- ")[0].split()
                    if word not in ("COMMAND", "--help")
                ]
                if missing := first_unknown_word(words, has_arguments=True):
                    yield f"{path.relative_to(ROOT)}: no {missing} in: peernode {command_line}"

    assert_none(broken())


def first_unknown_word(words: list[str], *, has_arguments: bool = False) -> str | None:
    """Return the first word that is not a known command or option, or None.

    If `has_arguments` is set, positional arguments after the command are ignored.
    """
    command: click.Command | None = root
    remaining = iter(words)
    for word in remaining:
        assert command is not None
        if has_arguments and not word.startswith("--") and not isinstance(command, click.Group):
            continue
        if word.startswith("--"):
            option = next((parameter for parameter in command.params if word in parameter.opts), None)
            if option is None:
                return word
            if isinstance(command, click.Group) and not getattr(option, "is_flag", False):
                next(remaining, None)  # the option's value is not a subcommand
            continue
        if command.name == "files" and ("/" in word or word == "DIR"):  # a directory
            word = "keep"
        command = (
            command.get_command(click.Context(command), word) if isinstance(command, click.Group) else None
        )
        if command is None:
            return word
    return None


@pytest.mark.parametrize(
    ("words", "missing"),
    [
        ("run --seed", None),
        ("run --sed", "--sed"),
        ("ran", "ran"),
        ("get KEY --sed", "--sed"),
        ("members --away 10m", None),
        ("members --away 10m wach", "wach"),
    ],
)
def test_unknown_command_or_option_is_detected(words: str, missing: str | None) -> None:
    """`first_unknown_word`, on which the documentation rules rely, detects unknown commands and options."""
    assert first_unknown_word(words.split(), has_arguments="KEY" in words) == missing


# The project


def test_no_local_paths_or_registry_hosts() -> None:
    """No file contains a machine-specific path or the host of a package registry."""
    assert_none(lines_with("|".join(map(re.escape, FORBIDDEN)), list(files())))
