"""The text form of the tag rules that restrict which members may hold a keyspace."""

from collections.abc import Iterable

from ....errors import RequestError
from ....limits import TAG_RULES_CHARS_MAX, TAGS_MAX

TagRules = tuple[tuple[str, tuple[str, ...]], ...]

SYNTAX_HINT = "write zone=eu for one value, or zone=a,b for either value; a member must match all rules"


def parse_rules(texts: Iterable[str]) -> TagRules | RequestError:
    """Parse rules such as `zone=eu`, `zone=a,b` and `zone=eu,disk=ssd`.

    The result is canonical, because the keyspace id depends on it: order, spaces and repetition make no difference.
    """
    texts = list(texts)
    if sum(map(len, texts)) > TAG_RULES_CHARS_MAX:
        return RequestError("too_large", f"the tag rules are longer than {TAG_RULES_CHARS_MAX} characters")
    rules: dict[str, set[str]] = {}
    for text in texts:
        if (parsed := _parse_one(text)) is None:
            return RequestError("invalid", f"{text!r} is not a tag rule of the form TAG=VALUE", SYNTAX_HINT)
        for tag, values in parsed.items():
            rules[tag] = rules.get(tag, values) & values
            if not rules[tag]:
                return RequestError(
                    "invalid", f"no member can match all rules for the tag {tag!r}", SYNTAX_HINT
                )
    if len(rules) > TAGS_MAX:
        return RequestError("too_large", f"the rules name {len(rules)} tags; a member has at most {TAGS_MAX}")
    return tuple((tag, tuple(sorted(rules[tag]))) for tag in sorted(rules))


def format_rules(rules: TagRules) -> list[str]:
    """Return rules in the form that `parse_rules` accepts."""
    return [f"{tag}={','.join(values)}" for tag, values in rules]


def _parse_one(text: str) -> dict[str, set[str]] | None:
    rules: dict[str, set[str]] = {}
    tag = ""
    for item in text.split(","):
        left, has_tag, right = (part.strip() for part in item.partition("="))
        tag, value = (left, right) if has_tag else (tag, left)
        if not (tag and value and item.isprintable()) or tag.endswith("!") or value.startswith("="):
            return None
        rules.setdefault(tag, set()).add(value)
    return rules
