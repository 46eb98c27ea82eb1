"""Checks that the components of `protocol/` receive their dependencies through their constructors.

A callback that is assigned later needs a default that does nothing. If the assignment is forgotten, a safety rule is
then off, and nothing fails.
"""

import ast
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

CORE = Path(__file__).parents[1] / "protocol"
EXCEPTIONS = {"ProgressReporter.report", "Dialer.read_tcp_acks"}
"""The callbacks that the runtime supplies after the node exists."""

FACTORIES = {"bool", "dict", "frozenset", "list", "set", "tuple"}
"""The built-in types that can stand in for a function that returns nothing of interest."""


def assignments(tree: ast.AST) -> Iterator[tuple[ast.expr, ast.expr | None, ast.expr | None]]:
    """Yield (target, annotation, value) of each assignment in `tree`, with parallel assignments taken apart."""
    for node in ast.walk(tree):
        if isinstance(node, ast.AnnAssign):
            yield node.target, node.annotation, node.value
        elif isinstance(node, ast.Assign):
            for target in node.targets:
                if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                    for part, value in zip(target.elts, node.value.elts, strict=False):
                        yield part, None, value
                else:
                    yield target, None, node.value


def alternatives(annotation: ast.expr | None) -> set[str]:
    """Return the outermost names in a type: `Callable` and `None` for `Callable[[], int] | None`."""
    if isinstance(annotation, ast.BinOp):
        return alternatives(annotation.left) | alternatives(annotation.right)
    if isinstance(annotation, ast.Subscript):
        return alternatives(annotation.value)
    return set() if annotation is None else {ast.unparse(annotation)}


def is_own_attribute(target: ast.expr) -> bool:
    return isinstance(target, ast.Attribute) and ast.unparse(target.value) == "self"


class Source:
    """Some modules, with the names that stand for behavior in them."""

    def __init__(self, texts: Iterable[str]) -> None:
        self._modules = [ast.parse(text) for text in texts]
        nodes = [node for module in self._modules for node in ast.walk(module)]
        self._classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
        self._functions = [node for node in nodes if isinstance(node, ast.FunctionDef)]
        self._dependency_types = {"Callable", *self._callable_aliases(), *self._interfaces()}
        self._method_names = {function.name for function in self._functions} - set(self._data_names())

    def assignable_callbacks(self) -> set[str]:
        """Return `Class.attribute` for each callback or interface that starts with a placeholder."""
        return {
            f"{owner.name}.{ast.unparse(target).removeprefix('self.')}"
            for owner in self._classes
            for statement in owner.body
            for target, annotation, value in assignments(statement)
            if is_own_attribute(target) or not isinstance(statement, ast.FunctionDef)
            if self._is_placeholder(annotation, value)
        }

    def late_assignments(self) -> set[str]:
        """Return each attribute of another object to which a function or a method is assigned."""
        return {
            ast.unparse(target)
            for module in self._modules
            for target, _, value in assignments(module)
            if isinstance(target, ast.Attribute) and not is_own_attribute(target) and self._is_function(value)
        }

    def _is_placeholder(self, annotation: ast.expr | None, value: ast.expr | None) -> bool:
        is_dependency = bool(alternatives(annotation) & self._dependency_types)
        is_empty = value is not None and ast.unparse(value) in {"None", *FACTORIES}
        is_function = isinstance(value, ast.Name) and value.id in self._method_names
        return isinstance(value, ast.Lambda) or (is_dependency and (is_empty or is_function))

    def _is_function(self, value: ast.expr | None) -> bool:
        if isinstance(value, ast.Call):
            return ast.unparse(value.func) == "partial"
        is_method = isinstance(value, ast.Attribute) and value.attr in self._method_names
        return is_method or isinstance(value, ast.Lambda)

    def _callable_aliases(self) -> Iterator[str]:
        for module in self._modules:
            for target, _, value in assignments(module):
                if isinstance(value, ast.Subscript) and alternatives(value) == {"Callable"}:
                    yield ast.unparse(target)

    def _interfaces(self) -> Iterator[str]:
        return (owner.name for owner in self._classes if "Protocol" in map(ast.unparse, owner.bases))

    def _data_names(self) -> Iterator[str]:
        """Yield the names of properties, fields and attributes, which may equal the name of some method."""
        for function in self._functions:
            if any("property" in ast.unparse(decorator) for decorator in function.decorator_list):
                yield function.name
        for owner in self._classes:
            yield from (ast.unparse(field.target) for field in owner.body if isinstance(field, ast.AnnAssign))
            for target, _, value in assignments(owner):
                if is_own_attribute(target) and not isinstance(value, ast.Lambda | ast.Attribute):
                    yield ast.unparse(target).removeprefix("self.")


@pytest.fixture(scope="module")
def core() -> Source:
    return Source(path.read_text() for path in sorted(CORE.rglob("*.py")))


@pytest.mark.slow
def test_core_has_no_assignable_callback(core):
    """Only the named exceptions start with a placeholder, and each of them still does."""
    assert core.assignable_callbacks() == EXCEPTIONS


@pytest.mark.slow
def test_core_assigns_no_function_to_another_object(core):
    """No component or composition root replaces the behavior of an object that is already constructed."""
    assert core.late_assignments() == set()


DEFINITIONS = """
Check = Callable[[int], bool]
class Rules(Protocol):
    def allows(self, row): ...
def ignore(row): ...
"""


@pytest.mark.parametrize(
    "body",
    [
        "def __init__(self): self.hook: Callable[[Entry], bool] = lambda row: False",
        "def __init__(self): self.hook = lambda row: False",
        "def __init__(self): self.count, self.hook = 0, lambda row: False",
        "def __init__(self): self.hook: Callable[[], set[int]] = set",
        "def __init__(self): self.hook: Callable[[Entry], None] = ignore",
        "def __init__(self): self.hook: Callable[[Entry], bool] | None = None",
        "def __init__(self): self.hook: Check | None = None",
        "def __init__(self): self.hook: Rules | None = None",
        "hook: Check | None = None",
    ],
)
def test_each_spelling_of_a_placeholder_is_found(body):
    """A placeholder is found whether it is a lambda, a function, a type or None."""
    assert Source([DEFINITIONS, f"class Part:\n    {body}"]).assignable_callbacks() == {"Part.hook"}


@pytest.mark.parametrize(
    "statement",
    [
        "self.part.hook = lambda row: True",
        "self.part.hook = rules.allows",
        "self.part.hook = partial(rules.allows, row)",
        "self.count, self.part.hook = 0, rules.allows",
    ],
)
def test_each_spelling_of_a_late_assignment_is_found(statement):
    """An assignment is found whether its value is a lambda, a method or a partial application."""
    assert Source([DEFINITIONS, statement]).late_assignments() == {"self.part.hook"}


def test_arguments_and_plain_state_are_allowed():
    """A required argument, a table of handlers and an optional value are no placeholders."""
    text = """
class Part:
    def __init__(self, hook: Check, peer: Peer):
        self._hook: Check = hook
        self._handlers: dict[type, Check] = {}
        self._latest: Entry | None = None
        peer.status = self._latest
"""
    source = Source([DEFINITIONS, text])

    assert source.assignable_callbacks() == set()
    assert source.late_assignments() == set()
