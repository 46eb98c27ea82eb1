"""The rules of `kv retain`, which say for how long the replaced values under a prefix are kept.

A rule is a row of the system keyspace. It names its keyspace, so that it can be set before that is created.
"""

from ..errors import try_decode
from .definitions import INTERNAL_KEY_PREFIX

RETENTION_PREFIX = INTERNAL_KEY_PREFIX + b"retain"


def rule_key(keyspace: str, prefix: bytes) -> bytes:
    return RETENTION_PREFIX + keyspace.encode() + b"\0" + prefix


class RetentionRules:
    """An index of the rules."""

    def __init__(self) -> None:
        self.by_keyspace: dict[str, dict[bytes, int]] = {}
        """The milliseconds of each prefix, longest prefix first. A keyspace without rules is absent."""

    def apply_entry(self, key: bytes, value: bytes | None) -> None:
        """Apply a row of the system keyspace. A rule that cannot be read keeps nothing, as it may protect secrets."""
        if not key.startswith(RETENTION_PREFIX):
            return
        name, _, prefix = key.removeprefix(RETENTION_PREFIX).partition(b"\0")
        rules = self.by_keyspace.pop(keyspace := name.decode(errors="replace"), {})
        rules.pop(prefix, None)
        if value is not None:
            rules[prefix] = try_decode(value, int) or 0
        if rules:
            self.by_keyspace[keyspace] = dict(sorted(rules.items(), key=lambda rule: -len(rule[0])))

    def find(self, keyspace: str, key: bytes) -> int | None:
        """Return the milliseconds of the rule with the longest prefix of a key, or None if no rule applies."""
        if (rules := self.by_keyspace.get(keyspace)) is None:
            return None
        return next((keep_ms for prefix, keep_ms in rules.items() if key.startswith(prefix)), None)
