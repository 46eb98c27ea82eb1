"""Extracts the signatures of commands, socket methods and the public names of `import peernode`.

Each signature is one line in Python notation, readable by both people and `compatibility.py`. They describe the
`peernode` that this interpreter imports: the current code, or a release on PYTHONPATH.
"""

import dis
import inspect
import json
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from inspect import Parameter, Signature
from typing import Any, get_args, is_typeddict

import msgspec

import peernode

from .sources import PACKAGE, modules_containing

INTERNALLY_CONSTRUCTED = (
    "Events",
    "Notices",
    "Transaction",
    "TrioClient",
    "TrioEvents",
    "TrioNotices",
    "TrioTransaction",
)
"""Classes whose constructors are not public API, because their arguments have private types."""

PUBLIC_DUNDERS = ("__enter__", "__aenter__", "__iter__", "__aiter__")
WITHOUT_OPTIONS = "version"
"""A command that has only the global options. Other signatures abbreviate these options as `**version`."""


# Commands


def commands() -> dict[str, str]:
    """Return the signature of each command, with its arguments and all spellings of its options."""
    described = subprocess.run(
        [sys.executable, "-P", "-m", "peernode", "help", "--json"], capture_output=True, check=True
    )
    found = {one["name"]: one["parameters"] for one in json.loads(described.stdout)["commands"]}
    global_options = options(found[WITHOUT_OPTIONS])
    calls = {}
    for name, parameters in found.items():
        own = options(parameters)
        if name != WITHOUT_OPTIONS and global_options <= own:
            own = own - global_options | {f"**{WITHOUT_OPTIONS}"}
        words = [word for each in parameters if "options" not in each for word in argument(each)]
        calls[name] = f"({', '.join([*words, '*', *sorted(own, key=by_name)])})"
    return calls


def argument(described: dict[str, Any]) -> list[str]:
    first = described["name"] if described["required"] else f"{described['name']}=optional"
    return [first, f"*{described['name']}"] if described["many"] else [first]


def options(parameters: list[dict[str, Any]]) -> set[str]:
    """Describe each option as `--name=flag`, `--name=value` or `--name=a|b`, or as `--name` if required."""
    found = set()
    for described in parameters:
        takes = "|".join(described.get("choices", ["flag" if described.get("value") is None else "value"]))
        takes = f"={takes}|many" if described["many"] else "" if described["required"] else f"={takes}"
        found |= {f"{spelling}{takes}" for spelling in described.get("options", ())}
    return found


def by_name(option: str) -> tuple[bool, str]:
    return option.startswith("**"), option.lstrip("-")


# The socket


def methods() -> dict[str, str]:
    """Return the signature of each socket method, and of each struct nested in its parameters."""
    calls = {}
    for name, method in method_table().items():
        calls[name] = struct_signature(method.params)
        for field in msgspec.structs.fields(method.params):
            calls |= {f"{name}: each of {field.name}": struct_signature(it) for it in structs_in(field.type)}
    return calls


def method_table() -> Mapping[str, Any]:
    """Find the table that the daemon dispatches on. It is in the module that raises `unknown_method`."""
    tables = [
        table
        for module in modules_containing('"unknown_method"')
        for table in vars(module).values()
        if isinstance(table, Mapping) and hasattr(table.get("kv.put"), "params")
    ]
    assert tables, "no module that mentions unknown_method has a table of methods with their `params`"
    return min(tables, key=len)  # a larger table adds the methods that exist only for tests


def struct_signature(struct: type[msgspec.Struct]) -> str:
    """Return a struct's fields as a signature of positional-or-keyword parameters, in field order."""
    return str(
        Signature(
            Parameter(
                field.name,
                Parameter.POSITIONAL_OR_KEYWORD,
                default=Parameter.empty if field.required else field.default,
            )
            for field in msgspec.structs.fields(struct)
        )
    )


def structs_in(kind: Any) -> Iterator[type[msgspec.Struct]]:
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        yield kind
    for inner in get_args(kind):
        yield from structs_in(inner)


# import peernode


def names() -> dict[str, Any]:
    """Describe each public name of `peernode`: a function's signature, or a class's bases and members."""
    found = {name: getattr(peernode, name) for name in dir(peernode)}
    return {
        name: describe_class(it) if isinstance(it, type) else signature_of(it) for name, it in found.items()
    }


def describe_class(kind: type) -> dict[str, Any]:
    if is_typeddict(kind):
        return {"members": dict.fromkeys(kind.__annotations__, "field")}
    ours = [base for base in kind.__mro__ if base.__module__.startswith("peernode.")]
    members: dict[str, str] = {}
    for base in reversed(ours):
        members |= {name: member(it) for name, it in vars(base).items() if is_public(name)}
        members |= dict.fromkeys(filter(is_public, init_attributes(base)), "attribute")
    has_constructor = any({"__init__", "__new__"} & vars(base).keys() for base in ours)
    if has_constructor and kind.__name__ not in INTERNALLY_CONSTRUCTED:
        members["__init__"] = signature_of(kind)
    bases = [it.__name__ for it in kind.__mro__[1:-1] if hasattr(peernode, it.__name__) or it not in ours]
    return {"bases": sorted(bases), "members": members}


def is_public(name: str) -> bool:
    return not name.startswith("_") or name in PUBLIC_DUNDERS


def member(it: object) -> str:
    return signature_of(it) if inspect.isfunction(it) else "attribute"


def init_attributes(kind: type) -> set[str]:
    """Return the names of the attributes that a class's `__init__` assigns."""
    constructor = vars(kind).get("__init__")
    return (
        {step.argval for step in dis.get_instructions(constructor) if step.opname == "STORE_ATTR"}
        if constructor
        else set()
    )


def signature_of(it: Any) -> str:
    """Return a callable's signature without types, prefixed with `await` or `async for` if it is async."""
    bare = [
        parameter.replace(annotation=Parameter.empty)
        for name, parameter in inspect.signature(it).parameters.items()
        if name != "self"
    ]
    prefix = (
        "await "
        if inspect.iscoroutinefunction(it)
        else "async for "
        if inspect.isasyncgenfunction(it)
        else ""
    )
    # The memory address of a default value is not part of the API.
    return prefix + re.sub(" at 0x[0-9a-f]+", "", str(Signature(bare)))


# Errors


def errors() -> dict[str, dict[str, str | int]]:
    """Return the exception class and the exit code for each documented error code."""
    module = vars(sys.modules[peernode.PeernodeError.__module__])
    from_answer = module.get("error_from_response") or module["from_answer"]  # its name before version 0.3
    pages = [*(PACKAGE.parent / "docs").rglob("*.md"), PACKAGE / "README.md"]
    sections = (
        page.read_text().partition("# Errors\n")[2].partition("\n## ")[0] for page in pages if page.exists()
    )
    codes = re.findall(r"^\| `(\w+)` \|", "\n".join(sections), re.MULTILINE)
    found = {code: from_answer({"code": code}) for code in codes}
    return {code: {"exit": it.exit_code, "raised": type(it).__name__} for code, it in found.items()}
