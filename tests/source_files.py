"""Lists and parses the project's files for the style tests, and reports violations."""

import ast
import re
import subprocess
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[1]

SCRATCH = {".git", ".venv", "__pycache__", "node_modules"}


@cache
def files() -> tuple[Path, ...]:
    """All files of the project: tracked, or new and not ignored."""
    listed = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    if listed.returncode == 0:
        found = [ROOT / name for name in listed.stdout.split("\0") if name]
    else:  # not a clone but an archive
        found = [path for path in ROOT.rglob("*") if not SCRATCH & set(path.parts)]
    return tuple(sorted(path for path in found if path.is_file()))


@cache
def text_of(path: Path) -> str:
    """Return the text of a file, or an empty string if it is binary."""
    content = path.read_bytes()
    return "" if b"\0" in content else content.decode(errors="replace")


@cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(text_of(path))


@cache
def nodes_of(path: Path) -> tuple[ast.AST, ...]:
    """Return the nodes of a file's syntax tree, without the many that only say whether a name is read or written."""
    return tuple(node for node in ast.walk(tree_of(path)) if not isinstance(node, ast.expr_context))


def python_files(*directories: str) -> list[Path]:
    """Return the Python files in `directories`, or in the whole project if none are given."""
    below = tuple(f"{ROOT / directory}/" for directory in directories or ("",))
    return [path for path in files() if path.suffix == ".py" and str(path).startswith(below)]


def lines_with(pattern: str, paths: list[Path]) -> Iterator[str]:
    """`file:line: text` for every line in which the pattern is found."""
    search = re.compile(pattern).search
    for path in paths:
        for number, line in enumerate(text_of(path).splitlines(), 1):
            if search(line):
                yield violation(path, number, line.strip())


def matching_nodes(is_bad: Callable[[ast.AST], bool], paths: list[Path]) -> Iterator[str]:
    """Yield `file:line: code` for every AST node for which `is_bad` is true."""
    for path in paths:
        for node in nodes_of(path):
            if is_bad(node):
                assert isinstance(node, ast.expr | ast.stmt | ast.excepthandler), node
                yield violation(path, node.lineno, ast.unparse(node).splitlines()[0])


def violation(path: Path, line: int, what: str) -> str:
    return f"{path.relative_to(ROOT)}:{line}: {what}"


def assert_none(found: Iterator[str]) -> None:
    """Fail with a list of all violations, if there are any."""
    broken = list(found)
    assert not broken, "\n" + "\n".join(broken)


def code_lines(path: Path) -> int:
    """Count the lines of a file that are not part of a docstring or a comment. Blank lines count."""
    statements = (node for node in nodes_of(path) if isinstance(node, ast.Expr))
    docstrings = [node for node in statements if isinstance(getattr(node.value, "value", None), str)]
    prose = {number for node in docstrings for number in range(node.lineno, node.end_lineno + 1)}
    lines = enumerate(text_of(path).splitlines(), 1)
    return sum(number not in prose and not line.lstrip().startswith("#") for number, line in lines)


def module_parts(path: Path) -> tuple[str, ...]:
    """Return the components of a file's module name. `protocol/` is imported as `peernode.protocol`."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ("peernode", *parts) if parts[0] == "protocol" else parts


def imported(path: Path, *, with_types: bool = True) -> Iterator[tuple[str, int]]:
    """Yield the dotted name and the line number of every module or module member that a file imports."""
    package = module_parts(path)[:-1]
    skipped = set[ast.AST]()
    for node in nodes_of(path):
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING" and not with_types:
            skipped.update(below for statement in node.body for below in ast.walk(statement))
        if node in skipped:
            continue
        if isinstance(node, ast.Import):
            yield from ((name.name, node.lineno) for name in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = ".".join(package[: len(package) - node.level + 1]) if node.level else ""
            source = ".".join(filter(None, (base, node.module)))
            yield source, node.lineno
            yield from ((f"{source}.{name.name}", node.lineno) for name in node.names)
