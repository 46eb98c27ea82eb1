"""Finds breaking changes between two snapshots of the public interface. Optional additions are allowed."""

from collections.abc import Iterator
from typing import Any, NamedTuple


def breaking_changes(was: Any, now: Any, at: str = "") -> Iterator[str]:
    """Yield a line for each breaking change between two interface snapshots, or matching parts of them."""
    if isinstance(was, dict):
        for name, part in was.items():
            path = f"{at} > {name}" if at else name
            if not isinstance(now, dict) or name not in now:
                yield f"{path}: it is gone"
            else:
                yield from breaking_changes(part, now[name], path)
    elif isinstance(was, list):
        yield from (f"{at}: {one} is gone" for one in was if one not in now)
    elif is_signature(was) and is_signature(now):
        yield from (f"{at}: {change}" for change in signature_changes(was, now))
    elif not alternatives(now) <= alternatives(
        was
    ):  # a new result type, such as null, breaks existing readers
        yield f"{at}: was {was}, is {now}"


def is_signature(description: object) -> bool:
    return isinstance(description, str) and description.endswith(")")


def alternatives(description: object) -> set[str]:
    """Split a union of types or choices, such as `number|null`, into a set."""
    return set(str(description).split("|"))


class Parameter(NamedTuple):
    """A parameter of a signature. `position` is None if it is keyword-only, and `default` if it is required."""

    position: int | None
    default: str | None


def signature_changes(was: str, now: str) -> Iterator[str]:
    """Yield each difference between two signatures that would break an existing caller."""
    if was.partition("(")[0] != now.partition("(")[0]:
        yield f"was {was}, is {now}"
    before, after = parameters(was), parameters(now)
    for name, old in before.items():
        new = after.get(name)
        if new is None:
            yield f"{name} is gone"
        elif old.position not in (None, new.position):
            yield f"{name} is no longer parameter {old.position + 1}"
        elif old.default is not None and (
            new.default is None or not alternatives(old.default) <= alternatives(new.default)
        ):
            yield f"{name} was {old.default} if not told, is {new.default}"
    for name, new in after.items():
        if name not in before and new.default is None:
            yield f"{name} has to be given now"


def parameters(call: str) -> dict[str, Parameter]:
    by_name: dict[str, Parameter] = {}
    position: int | None = 0
    for text in filter(None, call.partition("(")[2].removesuffix(")").split(", ")):
        if text == "*":
            position = None
        elif text.startswith("*"):
            by_name[text] = Parameter(None, "")
        elif text != "/":
            name, equals, default = text.partition("=")
            by_name[name] = Parameter(position, default if equals else None)
            position = position if position is None else position + 1
    return by_name
