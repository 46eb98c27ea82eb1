"""Command aliases and "did you mean" suggestions, for words that users know from other tools.

An alias works like the command itself, and is mentioned only in that command's help. A word whose meaning is less
obvious is rejected, and the error message suggests what to type instead.
"""

from collections.abc import Callable, Iterable

ALIASES: dict[str, dict[str, str]] = {
    "": {
        "set": "put write",
        "get": "read",
        "del": "delete rm remove unset",
        "ls": "list keys scan",
        "members": "member nodes peers",
        "tags": "tag labels label",
        "status": "info",
        "user": "users",
        "leave": "stop shutdown",
        "publish": "pub",
        "subscribe": "sub",
    },
    "kv": {"put": "set write", "get": "read", "del": "delete rm remove unset", "ls": "list keys scan"},
    "keyspace": {
        "ls": "list",
        "show": "info",
        "create": "add new",
        "drop": "delete rm remove del",
        "primary": "leader master",
    },
    "cache": {"put": "set", "del": "delete rm remove unset", "clear": "flush", "stats": "status info"},
    "txn": {"list": "ls", "show": "status info"},
    "tags": {"set": "add put", "rm": "del delete remove unset"},
    "ticket": {"list": "ls", "create": "add new", "revoke": "delete rm remove del"},
    "user": {
        "list": "ls",
        "add": "create new",
        "remove": "delete rm del",
        "show": "info",
        "password": "passwd",
    },
    "cluster": {"up": "start", "down": "stop", "status": "ls list ps info"},
    "sync": {"status": "show info"},
}
"""For each command group ("" is the root), the space-separated aliases of its commands."""

COMMAND_SUGGESTIONS: dict[str, dict[str, str]] = {
    "": {
        "run": "start serve server daemon node",
        "health": "ping check",
        "leave": "quit exit",
        "invite": "add add-node token",
        "join": "connect",
        "forget": "remove-node",
        "revoke": "expel ban kick",
        "lock": "acquire lease unlock elect leader",
        "txn": "begin commit multi transaction",
        "publish": "send emit",
        "subscribe": "listen on events event",
        "help": "man docs usage commands",
        "set KEY VALUE --ttl 30s": "expire ttl",
        "backup": "dump save",
        "restore": "load",
    },
    "members": {"members": "ls list show status all"},
    "tags": {"tags": "ls list show get"},
}
"""For each command group, maps a suggested command to the unknown words for which it is suggested."""

OPTION_SUGGESTIONS = {
    "--seed": "--join --peer --peers --seeds --connect --bootstrap",
    "--listen": "--port --host --bind --addr --address -p",
    "--log-level debug": "--verbose --debug --log -v",
    "--limit": "--count --max -n",
    "--count": "--limit --max -n",
    "--name": "--id --node -n",
    "--node": "--host --port --on --name -n -H -p",
    "-o json": "--format --out --fmt -f",
    "--version": "-V -v",
    "--json": "--verbose --long -v -l -j",
    "--ttl": "--expire --expires --expiry --ex -t",
    "--if-absent": "--nx --create --no-clobber",
    "--if-version": "--cas --if-match --version",
    "--keyspace": "--namespace --db --bucket",
    "--data-dir": "--data --dir --datadir --home -d",
    "--tag": "--tags --label --labels --meta",
    "--follow": "--tail",
    "--timeout": "--wait -w -t",
    "--quiet": "--silent -s",
}
"""Maps an option to the wrong spellings that users try for it.

If a spelling is listed under several options, the first option that the command accepts is suggested.
"""

RUN_OPTIONS = (
    "--seed",
    "--listen",
    "--log-level",
    "--name",
    "--data-dir",
    "--tag",
    "--ticket",
    "--advertise",
)


def resolve_alias(group: str, word: str) -> str | None:
    """Return the command of `group` that has the alias `word`, or None."""
    return next((name for name, aliases in ALIASES.get(group, {}).items() if word in aliases.split()), None)


def aliases_of(group: str, name: str) -> str:
    """Return the aliases of a command, separated by commas, for its help text."""
    return ", ".join(ALIASES.get(group, {}).get(name, "").split())


def suggest_command(
    group: str, word: str, commands: Iterable[str], find_nested: Callable[[], Iterable[str]]
) -> str | None:
    """Return a suggestion for `word`, which is not a command of `group`, or None if there is none.

    `find_nested` returns the commands named `word` in the subgroups of `group`.
    """
    for command, words in COMMAND_SUGGESTIONS.get(group, {}).items():
        if word in words.split():
            return command
    return " or ".join(find_nested()) or closest_match(word, commands)


def suggest_option(unknown: str, accepted: Iterable[str]) -> str | None:
    """Return a suggestion for an unknown option, or None. `accepted` lists the command's options."""
    own = set(accepted)
    candidates = [option for option, words in OPTION_SUGGESTIONS.items() if unknown in words.split()]
    if own_matches := [option for option in candidates if option.split()[0] in own]:
        return own_matches[0]
    if run_matches := [option for option in (unknown, *candidates) if option.split()[0] in RUN_OPTIONS]:
        return f"peernode run {run_matches[0]}"
    return closest_match(unknown, [option for option in own if option.startswith("--")])


def closest_match(word: str, candidates: Iterable[str]) -> str | None:
    """Return the first candidate of which `word` is a prefix or, failing that, a typo. None if no match."""
    words = list(candidates)
    completions = [each for each in words if each.startswith(word)] if len(word.strip("-")) > 2 else []
    return next(iter(completions + [each for each in words if is_typo(word, each)]), None)


def is_typo(word: str, candidate: str) -> bool:
    """Return whether the words differ by one extra, missing or wrong letter, or one adjacent swap."""
    mismatch = next(
        (index for index, pair in enumerate(zip(word, candidate, strict=False)) if len({*pair}) > 1), None
    )
    if mismatch is None:
        return abs(len(word) - len(candidate)) == 1
    rest, expected = word[mismatch:], candidate[mismatch:]
    swapped = rest[1::-1] + rest[2:]
    return rest[1:] == expected or rest in (expected[1:], rest[0] + expected[1:]) or swapped == expected
