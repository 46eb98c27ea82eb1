"""The `user` commands, which manage the cluster's users, their grants and their passwords."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice
from os import fsencode
from typing import Any

import click

lazy from peernode.protocol.access.rights import Level, Permission, Scope

from ...client import PeernodeError
from ...text.json_bytes import jsonable
from ...text.pasted_input import as_utf8, normalize_pasted
from ...text.point_in_time import format_time
from .. import argument_parsers
from ..confirmations import confirm_lockout, confirmation_wait_ms
from ..global_options import Context, Duration, keyspace_option, plain_group
lazy from ...bridges.files.large.large_format import unpack_file_version
lazy from ...bridges.main_loop import read_reports

PAGE_ROWS = 1000
KEYS_SAMPLED = 4
PASSWORD_FILE_BYTES_MAX = 16 << 10
FROM_REVOKED = "from a revoked member"

NAME = click.argument("name", callback=lambda _context, _parameter, value: value and normalize_pasted(value))
GRANT_PARAMETERS = (
    NAME,
    click.argument(
        "level", metavar="LEVEL", type=click.Choice(("read", "write", "admin"), case_sensitive=False)
    ),
    # Repetitions are collected in order to refuse them. Otherwise all but the last would be ignored.
    keyspace_option(multiple=True, help="The keys of this keyspace."),
    click.option(
        "--prefix", metavar="PREFIX", multiple=True, help="With --keyspace: only keys with this prefix."
    ),
    click.option("--all-keyspaces", is_flag=True, help="The keys of all keyspaces, and all locks."),
    click.option("--locks", metavar="PREFIX", multiple=True, help="The locks whose names have this prefix."),
    click.option("--topics", metavar="PREFIX", multiple=True, help="The topics with this prefix."),
    click.option(
        "--cache", metavar="PREFIX", multiple=True, help="The keys of the TTL cache with this prefix."
    ),
    click.option("--status", is_flag=True, help="Status, health and metrics. The level admin adds the logs."),
    click.option("--scripts", is_flag=True, help="Lua scripts of Redis clients, which need the level write."),
)


def grant_parameters(function: Callable[..., None]) -> Callable[..., None]:
    for add_parameter in reversed(GRANT_PARAMETERS):
        function = add_parameter(function)
    return function


@plain_group
def user() -> None:
    """Manage users, their grants and their passwords.

    Users are stored in the cluster. Run these commands on any member, as root or as the user who runs the daemon.
    Clients that name no user keep full access until the nodes run with --require-user.

    \b
    peernode user add shop
    peernode user grant shop write --keyspace default --prefix shop/
    peernode user password shop
    """


@user.subcommand("add")
@NAME
@click.option("--read", metavar="KEYSPACE", multiple=True, help="Grant `read` on this whole keyspace.")
@click.option("--write", metavar="KEYSPACE", multiple=True, help="Grant `write` on this whole keyspace.")
@click.option(
    "--read-topics", metavar="PREFIX", multiple=True, help="Grant `read` on the topics with this prefix."
)
def add(
    context: Context, name: str, read: tuple[str, ...], write: tuple[str, ...], read_topics: tuple[str, ...]
) -> None:
    """Add a user without passwords.

    NAME has up to 63 lowercase letters, digits, dots, hyphens and underscores. If the user already exists, the
    command only adds the given grants. For other kinds of grants, use `peernode user grant`.

    \b
    peernode user add shop17 --read prices --write till/shop17 --read-topics fleet.
    """
    grants = [
        *(("read", keyspace_scope(keyspace)) for keyspace in read),
        *(("write", keyspace_scope(keyspace)) for keyspace in write),
        *(("read", topics_scope(topic)) for topic in read_topics),
    ]
    response = change(context, "user.add", name=name)
    tell(context, response, f"added the user {name}", f"{name} exists already")
    for level, scope in grants:
        response["changed"] |= add_grant(context, name, level, scope)["changed"]
    if context.output.is_json:
        context.output.document(jsonable(response))


@user.subcommand("remove")
@NAME
def remove(context: Context, name: str) -> None:
    """Remove a user with its grants and credentials, and close its connections.

    Exit code 5 means that some members have not confirmed the removal yet. Repeat the command to wait again.
    """
    response = change(context, "user.remove", name=name)
    report(context, response, f"removed the user {name}", f"{name} was removed already")


@user.subcommand("grant")
@grant_parameters
def grant(context: Context, name: str, level: str, **options: Any) -> None:
    """Give a user a level of access to one scope.

    LEVEL is read, write or admin, and includes the lower levels. A prefix is literal text, not a pattern. The
    empty prefix '' covers all names.

    \b
    peernode user grant shop write --keyspace default --prefix shop/
    peernode user grant shop write --topics orders/
    peernode user grant prometheus read --status
    """
    scope = parse_scope(**options)
    response = add_grant(context, name, level, scope)
    if context.output.is_json:
        context.output.document(jsonable(response))
    if options["prefix"] and not scope["prefix"]:
        context.note("warning: --prefix is empty, so the grant covers the whole keyspace")


def add_grant(context: Context, name: str, level: str, scope: dict[str, Any]) -> dict[str, Any]:
    """Give a user one grant, say so, and warn of likely mistakes in it. Return the daemon's response."""
    response = change(context, "user.grant", name=name, level=level, **scope)
    keyspace, prefix = scope.get("keyspace", "").strip(), scope.get("prefix", b"")
    text = Permission(Level[level.upper()], Scope(scope["scope"]), keyspace, prefix).arguments()
    tell(context, response, f"added the grant to {name}: {text}", f"{name} has this grant already: {text}")
    if prefix.endswith(b"*"):
        context.note("warning: a prefix is not a pattern, so its * matches only a literal *")
    if prefix and not prefix.endswith(b"/") and has_files(context, keyspace):
        context.note(
            "warning: this keyspace holds files, and a prefix without a final / also covers every other name that "
            "begins with it; to grant one subdirectory, ungrant this and add the /"
        )
    if keyspace.endswith("*"):
        context.note("warning: a keyspace name is not a pattern; to cover all keyspaces, use --all-keyspaces")
    if scope["scope"] == "scripts" and level == "read":
        context.note("warning: this grant allows nothing, because scripts need the level write")
    return response


def has_files(context: Context, keyspace: str) -> bool:
    """Return whether `peernode files` is known to use a keyspace."""
    with suppress(PeernodeError), context.connect() as node:
        if keyspace and node.keyspace(keyspace)["policy"] == "manual":
            first = islice(node.scan(keyspace=keyspace, page=KEYS_SAMPLED), KEYS_SAMPLED)
            return any(unpack_file_version(item.value or b"") for item in first) or any(
                report["keyspace"] == keyspace for report in read_reports(node, "files")
            )
    return False


@user.subcommand("ungrant")
@grant_parameters
def ungrant(context: Context, name: str, level: str, **options: Any) -> None:
    """Remove a grant, and close the user's connections.

    Name the grant exactly as `peernode user show NAME` prints it. Exit code 5 means that some members have not
    confirmed the removal yet. Repeat the command to wait again.
    """
    response = change(context, "user.ungrant", name=name, level=level, **parse_scope(**options))
    report(context, response, f"removed the grant from {name}", "this grant was removed already")
    for wider in response["covered_by"]:
        context.note(f"warning: {name} keeps this access through the grant: {wider['text']}")


@user.subcommand("password")
@NAME
@click.option(
    "--ttl", type=Duration(), metavar="DURATION", help="How long the password is valid. Default: forever."
)
@click.option(
    "--from-file",
    type=argument_parsers.SecretFileName(allow_dash=True),
    metavar="FILE",
    help="Use the password in FILE, which needs at least 32 random characters. - is standard input.",
)
def password(context: Context, name: str, ttl: int | None, from_file: str | None) -> None:
    """Create a password for a user, and print it.

    Only its hash is stored, so it cannot be shown again. The user's other passwords stay valid until you revoke
    them with `peernode user revoke`.
    """
    if ttl == 0:
        raise click.BadParameter("it must be longer than 0", param_hint="--ttl")
    given = None
    if from_file is not None:
        with click.open_file(from_file, "rb") as file:
            given = as_utf8(file.read(PASSWORD_FILE_BYTES_MAX)).strip()
        if given.startswith(b"#") and len(given.split()) > 1:
            context.note(
                "warning: the file begins with what looks like a comment, but all of it is the password"
            )
    response = change(context, "user.password", name=name, ttl_ms=ttl, password=given)
    expiry = (
        f"expires at {format_time(response['expires_ms'])}" if response["expires_ms"] else "does not expire"
    )
    text = f"the password with the id {response['id']}, which {expiry}"
    report(context, response, f"{name} now has {text}", f"nothing changed: {name} already has {text}")
    if given is None and not context.output.is_json:
        print(response["password"])


@user.subcommand("revoke")
@NAME
@click.argument("credential_id", metavar="ID", callback=argument_parsers.version)
def revoke(context: Context, name: str, credential_id: str) -> None:
    """Revoke a password, ticket, leaf or remote client of a user, and close its connections.

    `peernode user show NAME` lists the ids. Exit code 5 means that some members have not confirmed the revocation
    yet. Repeat the command to wait again.

    Revoking a ticket also locks out the leaves and clients that have joined with it. The command names them first,
    and on a terminal asks whether to go on.
    """
    with context.connect() as node:
        confirm_lockout(context, node, credential_id, name)
    response = change(context, "user.revoke", name=name, id=credential_id)
    report(context, response, f"revoked {response['id']}", f"{response['id']} was revoked already")


@user.subcommand("list")
def list_users(context: Context) -> None:
    """List the users with their grants and their number of valid credentials."""
    users: list[dict[str, Any]] = []
    with context.connect() as node:
        while page := node.call("user.list", after=users[-1]["name"] if users else None, limit=PAGE_ROWS):
            users += page
    rows = [
        (
            user["name"],
            sum(not credential["expired"] for credential in user["credentials"]),
            ", ".join(given["text"] for given in user["grants"]) or "-",
        )
        for user in users
    ]
    header = ("NAME", "CREDENTIALS", "GRANTS")
    print_list(context, [jsonable(user) for user in users], header, rows, [*map(user_note, users)])


def user_note(found: dict[str, Any]) -> str:
    notes = [f"has changes {FROM_REVOKED}"] if found.get("from_revoked") else []
    if nodes := found.get("added_on"):
        notes.append(f"added separately on {', '.join(nodes)}")
    return "; ".join(notes)


@user.subcommand("show")
@NAME
def show(context: Context, name: str) -> None:
    """Show a user's grants, and the ids of its passwords, tickets and clients, which include leaves."""
    with context.connect() as node:
        (found,) = node.call("user.list", name=name)
    if context.output.is_json:
        context.output.document(jsonable(found))
        return
    rows = [("grant", grant["text"] + mark(grant)) for grant in found["grants"]]
    for credential in found["credentials"]:
        verb = "expired" if credential["expired"] else "expires"
        expiry = f"  {verb} at {format_time(credential['expires_ms'])}" if credential["expires_ms"] else ""
        ticket = f"  from the ticket {credential['ticket']}" if credential["ticket"] else ""
        rows.append((credential["kind"], credential["id"] + expiry + ticket + mark(credential)))
    if note := user_note(found):
        rows.append(("note", note))
    context.output.table(("user", name), rows)


def mark(item: dict[str, Any]) -> str:
    return f"  ({FROM_REVOKED})" if item.get("from_revoked") else ""


@user.subcommand("log")
@click.argument("name", required=False, callback=argument_parsers.node)
def log(context: Context, name: str | None) -> None:
    """List all changes of users, or of the user NAME, with the node and Unix user that made them."""
    changes: list[dict[str, Any]] = []
    with context.connect() as node:
        while page := node.call("user.log", name=name, skip=len(changes), limit=PAGE_ROWS):
            changes += ({**change, "grant": change["grant"] and jsonable(change["grant"])} for change in page)
    rows = [
        (
            format_time(change["at_ms"]),
            *(change[field] for field in ("node", "uid", "user", "change")),
            change["grant"]["text"] if change["grant"] else change["credential"] or "",
        )
        for change in changes
    ]
    notes = [FROM_REVOKED if change.get("from_revoked") else "" for change in changes]
    print_list(context, changes, ("TIME", "NODE", "UID", "USER", "CHANGE", "SUBJECT"), rows, notes)


def parse_scope(
    *,
    keyspace: tuple[str, ...],
    prefix: tuple[str, ...],
    locks: tuple[str, ...],
    topics: tuple[str, ...],
    cache: tuple[str, ...],
    all_keyspaces: bool,
    status: bool,
    scripts: bool,
) -> dict[str, Any]:
    """Convert the options that name a scope to parameters of `user.grant`."""
    if prefix and not keyspace:
        raise click.UsageError("--prefix needs --keyspace, for example --keyspace default")

    flags = {"all-keys": all_keyspaces, "status": status, "scripts": scripts}
    scopes: list[dict[str, Any]] = [
        *map(keyspace_scope, keyspace),
        *({"scope": "keys", "keyspace": "locks", "prefix": fsencode(text)} for text in locks),
        *map(topics_scope, topics),
        *({"scope": "cache", "prefix": fsencode(text)} for text in cache),
        *({"scope": scope} for scope, is_given in flags.items() if is_given),
    ]
    if len(scopes) != 1 or len(prefix) > 1:
        raise click.UsageError(
            "a grant has exactly one scope: --keyspace NAME [--prefix PREFIX], --all-keyspaces, --locks PREFIX, "
            "--topics PREFIX, --cache PREFIX, --status or --scripts"
        )
    return {**scopes[0], "prefix": fsencode(prefix[0])} if prefix else scopes[0]


def keyspace_scope(keyspace: str) -> dict[str, Any]:
    return {"scope": "keys", "keyspace": argument_parsers.to_nfc(keyspace)}


def topics_scope(prefix: str) -> dict[str, Any]:
    return {"scope": "topics", "prefix": fsencode(prefix)}


def change(context: Context, method: str, **params: object) -> dict[str, Any]:
    with context.connect() as node:
        return dict(node.call(method, **params, wait_ms=confirmation_wait_ms(context)))


def report(context: Context, response: dict[str, Any], if_changed: str, if_unchanged: str) -> None:
    if context.output.is_json:
        context.output.document(jsonable(response))
    tell(context, response, if_changed, if_unchanged)


def tell(context: Context, response: dict[str, Any], if_changed: str, if_unchanged: str) -> None:
    if not context.output.is_json:
        context.output.notice(if_changed if response["changed"] else if_unchanged)


def print_list(
    context: Context,
    items: list[dict[str, Any]],
    header: Sequence[str],
    rows: Sequence[Sequence[object]],
    notes: list[str],
) -> None:
    """Print items as JSON, or their rows as a table. It has a column of notes only if there are any."""
    if context.output.is_json:
        context.output.json_list(items)
    elif any(notes):
        context.output.table((*header, "NOTE"), [(*row, note) for row, note in zip(rows, notes, strict=True)])
    else:
        context.output.table(header, rows)


COMMANDS = {"user": user}
