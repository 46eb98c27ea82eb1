"""The `secret` commands. They import the cryptographic libraries only when they are invoked."""

import os
import re
import time
from contextlib import ExitStack
from pathlib import Path
from shlex import quote

import click
lazy from cryptography.exceptions import UnsupportedAlgorithm

lazy from peernode.protocol.identity.cluster_secret import ClusterSecret
lazy from peernode.protocol.identity.keys import NodeKey
lazy from peernode.protocol.types import node_text

from ...client import PeernodeError
from ...system.descriptors import sync_file
from ...text.pasted_input import normalize_pasted
from .. import argument_parsers
from ..confirmations import call_confirmed
from ..global_options import Context, plain_group
from .members import CLUSTER_KEY, read_key_file
lazy from ...runtime.secret_file import SecretFileError, read_secret

EXISTING_FILE = argument_parsers.SecretFileName(path_type=Path)
SECRET_ID = re.compile("[a-z2-7]{8,52}")


@plain_group
def secret() -> None:
    """Create or retire the shared secret with which identically configured nodes form a cluster."""


@secret.subcommand("create")
@click.argument("file", type=argument_parsers.FileName(path_type=Path))
@click.option(
    "--new-key",
    type=argument_parsers.FileName(path_type=Path),
    metavar="FILE",
    help="Define a new cluster, and write its cluster key to this file.",
)
@click.option(
    "--key", "key_file", type=EXISTING_FILE, metavar="FILE", help="Cluster key file of an existing cluster."
)
def create(context: Context, file: Path, new_key: Path | None, key_file: Path | None) -> None:
    """Write a new cluster secret to FILE, and print its id. No running node is needed.

    Give the secret to every node with `peernode run --secret-file FILE`. Keep the cluster key elsewhere: it is needed
    only to create and retire secrets and to revoke members. Existing files are never overwritten.

    \b
    peernode secret create cluster.secret --new-key cluster.key
    peernode secret create next.secret --key cluster.key
    """
    if (new_key is None) == (key_file is None):
        raise click.UsageError(
            "give either --new-key FILE for a new cluster, or --key FILE for an existing one"
        )
    if new_key is not None and new_key.resolve() == file.resolve():
        raise click.UsageError("the secret and the cluster key need separate files")
    pem = read_key_file(key_file) if key_file else b""
    try:
        key = NodeKey.from_pem(pem) if key_file else NodeKey.from_seed(os.urandom(32))
    except ValueError, TypeError, UnsupportedAlgorithm:
        hint = "use the file that --new-key wrote, or cluster.key from the data directory of the first node"
        raise PeernodeError(f"{key_file} is not a cluster key", code="invalid", hint=hint) from None
    created = ClusterSecret.create(key, os.urandom(32), int(time.time() * 1000))
    write_private_files(
        {**({new_key: key.to_pem()} if new_key else {}), file: f"{created.text()}\n".encode()}
    )
    secret_id, cluster_id = node_text(created.id), created.cluster_id.hex()
    if context.output.is_json:
        context.output.document({"id": secret_id, "cluster_id": cluster_id, "file": str(file)})
        return
    context.output.notice(
        f"wrote a secret for the cluster {cluster_id}; start each node with: "
        f"peernode run --secret-file {quote(str(file))} --seed NAME{' --expect N' if new_key else ''}"
    )
    if new_key is not None:
        context.output.notice(
            f"keep the cluster key {new_key} in a safe place, and do not give it to the nodes"
        )
    print(secret_id)


def write_private_files(contents: dict[Path, bytes]) -> None:
    """Create files that only this user can read. If one of them fails, remove the others."""
    with ExitStack() as undo:
        for path, content in contents.items():
            try:
                with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
                    undo.callback(path.unlink)
                    file.write(content)
                    file.flush()
                    sync_file(file.fileno())
            except OSError as error:
                hint = "choose a new file name in an existing directory; to reuse a cluster key, pass --key"
                raise PeernodeError(
                    f"cannot create {path}: {error.strerror}", code="invalid", hint=hint
                ) from None
        undo.pop_all()


@secret.subcommand("retire")
@click.argument("file_or_id", metavar="FILE|ID")
@CLUSTER_KEY
@click.option(
    "--force",
    is_flag=True,
    help="Retire the secret even if members are unreachable, or joined with it after a member was revoked.",
)
def retire(context: Context, file_or_id: str, key_file: Path | None, force: bool) -> None:
    """Stop a secret from admitting new nodes, permanently.

    The nodes that joined with the secret remain members, and their names are printed. The command refuses to
    keep a node that joined after a member was revoked, because it may be that member's machine.

    Exit code 5 means that some members have not confirmed the retirement yet. Repeat the command to wait again.

    \b
    peernode secret retire cluster.secret --key cluster.key
    """
    secret_id, cluster_id = identify_secret(file_or_id)
    key = read_key_file(key_file) if key_file is not None else None
    with context.connect() as node:
        if cluster_id not in (None, node.status()["cluster_id"]):
            hint = "select a node of that cluster with --node or --socket"
            raise PeernodeError(f"{file_or_id} is a secret of another cluster", code="invalid", hint=hint)
        retired = call_confirmed(context, node, "secret.retire", id=secret_id, key=key, force=force or None)
    if context.output.is_json:
        context.output.document(retired)
        return
    members = (
        "check that you recognize these nodes, which joined with it and remain members:"
        if retired["members"]
        else "no member has joined with it"
    )
    context.output.notice(f"retired the secret {retired['id'][:8]}; {members}")
    for kept in retired.get("kept", ()):
        late = f"; warning: it joined after {kept['after_ban']} was revoked" if kept["after_ban"] else ""
        context.output.notice(
            f"{kept['name']} has the id {kept['id']} and the address {kept['address'] or '?'}{late}"
        )
    if names := retired.get("unconfirmed"):
        context.note(
            f"warning: these members have not confirmed it, and may accept the secret: {', '.join(names)}"
        )
    for name in retired["members"]:
        print(name)


def identify_secret(file_or_id: str) -> tuple[str, str | None]:
    """Return the id of a secret, and the id of its cluster if the secret is given as a file."""
    if not os.path.lexists(file_or_id) and SECRET_ID.fullmatch(text := normalize_pasted(file_or_id).lower()):
        return text, None
    try:
        found = read_secret(Path(file_or_id))
    except SecretFileError as error:
        raise PeernodeError(str(error), code="invalid", hint=error.hint) from None
    return node_text(found.id), found.cluster_id.hex()


COMMANDS = {"secret": secret}
