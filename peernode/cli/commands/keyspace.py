"""The `keyspace` commands, which manage keyspaces, their policies and their voters."""

import os
from functools import partial

import click

from ...client import Conflict
from ...responses import Keyspace, Voter
from ...text.placement import short_list, state_text
from ...text.point_in_time import format_time
from .. import argument_parsers
from ..completion import KEYSPACES
from ..global_options import Context, plain_group
from ..output import Output
from ..placement_output import (
    idle_member_fields,
    parameters_text,
    placement_fields,
    show_members,
    show_shards,
)

id_option = partial(click.option, "--id", "keyspace_id", required=True, metavar="ID")
"""Declares the option that selects one of several keyspaces with the same name."""


@plain_group
def keyspace() -> None:
    """Manage keyspaces, their policies and their voters.

    A keyspace can be used without being created. It then has the lww (last write wins) policy.
    """


@keyspace.subcommand("create")
@click.argument("name", callback=argument_parsers.text)
@click.option("--policy", metavar="P", help="Policy: lww, fww, manual, primary or coordinated. Default: lww.")
@click.option(
    "--voters",
    metavar="A,B,C",
    help="Members that vote on writes, by name or id. Default: "
    "three members, or one while the cluster has fewer than three.",
)
@click.option(
    "--shards",
    type=int,
    metavar="N",
    help="Split the keys into N shards, 1 to 256. Default with --replicas or --on: 1.",
)
@click.option(
    "--replicas",
    type=int,
    metavar="N",
    help="Store each shard on N members, 1 to 7. Default with --shards or --on: 3.",
)
@click.option(
    "--on",
    multiple=True,
    metavar="TAG=VALUE",
    help="Store the keys only on members with this tag. All given tags must match; "
    "zone=a,b accepts either value.",
)
@click.option(
    "--force",
    is_flag=True,
    help="With --on, create it although a member does not answer. Until that member is back, "
    "all members store what its clients write to NAME.",
)
def create(
    context: Context,
    *,
    name: str,
    policy: str | None,
    voters: str | None,
    shards: int | None,
    replicas: int | None,
    on: tuple[str, ...],
    force: bool,
) -> None:
    """Create a keyspace on every node.

    If NAME already exists, nothing changes. The policy determines how concurrent writes are handled. Each policy is
    shown here with a typical use and a command:

    \b
    lww          the last write wins           settings   set color blue
    fww          the first write wins          claims     set seat/12 Ada
    manual       all are kept until resolved   texts      kv resolve agenda "..."
    primary      one node orders all writes    stock      get nails --max-lag 2s
    coordinated  a majority commits each       money      txn --if a=7 --set a=5

    With lww, fww and manual, every node accepts writes, even during a network partition.

    Every member except a witness stores all keys, unless --shards, --replicas or --on is given. These options require
    the lww policy, and cannot be changed later.

    \b
    peernode keyspace create claims --policy fww
    peernode keyspace create notes --policy manual
    peernode keyspace create bank --policy coordinated
    peernode keyspace create bank --policy coordinated --voters a,b,c
    peernode keyspace create big --shards 16
    peernode keyspace create people --on zone=eu --replicas 2
    """
    if force and not on:
        raise click.UsageError("--force needs --on; without that, every member would store the keys")
    voter_names = None if voters is None else argument_parsers.split_list(voters)
    with context.connect() as node:
        info = node.create_keyspace(
            name, policy, voters=voter_names, shards=shards, replicas=replicas, on=on or None, force=force
        )
    outcome = "created" if info["created"] else "already exists:"
    voters_note = f", voters {voters_text(info)}" if info["voters"] else ""
    placement = info.get("placement")
    details = f", {parameters_text(placement)}" if placement else voters_note
    context.output.result(info, f"{outcome} {name} ({info['policy']}{details}) {info['id']}", info["id"])
    if context.output.is_json:
        return
    if unconfirmed := info.get("unconfirmed"):
        context.output.notice(
            f"not confirmed by {short_list(unconfirmed)}: until a member learns of this keyspace, "
            f"the keys that its clients write to {name} go to a separate keyspace, which all members store"
        )
    if placement:
        if placement["state"] != "ok":
            context.output.notice(state_text(placement))
    elif note := note_of({**info, "primary": None}):  # the primary may not be known yet
        context.output.notice(note)


@keyspace.subcommand("ls")
def list_keyspaces(context: Context) -> None:
    """List keyspaces.

    The list includes keyspaces that contain keys but were never explicitly created. The default keyspace always
    exists.

    If two keyspaces have the same name, the list shows how they differ. Use `keyspace keep` to choose one.

    \b
    peernode keyspace ls
    """
    with context.connect() as node:
        keyspaces = node.keyspaces()
    output = context.output
    if output.is_json:
        output.json_list(keyspaces)
    else:
        show_table(output, keyspaces)


@keyspace.subcommand("show")
@click.argument("name", callback=argument_parsers.text, shell_complete=KEYSPACES)
@click.option(
    "--shards", "by_shard", is_flag=True, help="List the shards of a sharded keyspace instead of its members."
)
def show(context: Context, name: str, by_shard: bool) -> None:
    """Show the policy, voters and placement of a keyspace.

    Exits with code 6 if two nodes created NAME with conflicting definitions.

    \b
    peernode keyspace show bank
    peernode keyspace show big --shards
    """
    with context.connect() as node:
        try:
            info = node.keyspace(name)
        except Conflict:
            if not context.output.is_json:
                show_table(context.output, [one for one in node.keyspaces() if one["name"] == name])
            raise
    if context.output.is_json:
        context.output.document(info)
        return
    fields: dict[str, object] = {"name": name, "id": info["id"], "policy": info["policy"]}
    if info["voters"]:
        fields |= {"voters": voters_text(info), "epoch": info["epoch"]}
    if info["primary"]:
        fields["primary"] = info["primary"]
    if info["forced"]:
        forced = info["forced"]
        lost = ", ".join(forced["lost"])
        fields["forced"] = (
            f"{format_time(forced['at_ms'])} by {forced['by']}: writes stored only on {lost} may be lost"
        )
    if not info["defined"]:
        fields["note"] = "the keyspace was never created explicitly, so it has the lww policy"
    if placement := info.get("placement"):
        context.output.fields(
            fields | placement_fields(placement) | idle_member_fields(info["name"], placement)
        )
        (show_shards if by_shard else show_members)(context.output, placement)
    else:
        context.output.fields(fields)


@keyspace.subcommand("locate")
@click.argument("name", callback=argument_parsers.text, shell_complete=KEYSPACES)
@click.argument("key")
def locate(context: Context, name: str, key: str) -> None:
    """Show which members hold a key of a sharded keyspace.

    KEY does not have to exist. Keys that contain the same {hash tag} are in the same shard.

    \b
    peernode keyspace locate big 'user:{7}'
    """
    with context.connect() as node:
        location = node.locate(name, os.fsencode(key))
    if context.output.is_json:
        context.output.document(location)
        return
    absent = [f"{member} (not ready)" for member in location["assigned"] if member not in location["ready"]]
    context.output.fields(
        {
            "slot": location["slot"],
            "shard": location["shard"],
            "primary": location["primary"] or "none: no replica is reachable",
            "replicas": ", ".join(location["ready"] + absent),
        }
    )


@keyspace.subcommand("rebalance")
@click.argument("name", callback=argument_parsers.text, shell_complete=KEYSPACES)
@click.option(
    "--force",
    is_flag=True,
    help="Restart the shards that have no reachable replica, without their keys. "
    "Use it only if all their replicas are permanently lost.",
)
def rebalance(context: Context, name: str, force: bool) -> None:
    """Spread a sharded keyspace over its members now.

    Without this command, a new member receives its share after 5 minutes. The replicas move in the background, and
    `keyspace show` reports the progress.

    Nothing is balanced while an assigned member is unreachable. That member is replaced after an hour, or at once
    with `peernode forget`.

    \b
    peernode keyspace rebalance big
    """
    with context.connect() as node:
        info = node.rebalance(name, force=force)
    if context.output.is_json:
        context.output.document(info)
    elif placement := info["placement"]:
        context.output.fields(placement_fields(placement))
        show_members(context.output, placement)


@keyspace.subcommand("voters")
@click.argument("name", callback=argument_parsers.text, shell_complete=KEYSPACES)
@click.argument("members", required=False, metavar="[A,B,C]")
@click.option(
    "--force",
    is_flag=True,
    help="Replace the voters even though a majority of them is permanently lost. "
    "Writes stored only on the lost voters are lost too.",
)
def voters(context: Context, name: str, members: str | None, force: bool) -> None:
    """Show or replace the voters of a keyspace.

    With A,B,C, those members become the voters of NAME. The current voters must agree to the change, so a majority
    of them must be reachable; the others may be dead or have lost their database. The new voters catch up first. No
    data is lost, and clients see only a short delay.

    \b
    peernode keyspace voters bank
    peernode keyspace voters bank a,b,d
    peernode keyspace voters bank d,e,f --force
    """
    with context.connect() as node:
        if members is None:
            info = node.keyspace(name)
        else:
            info = node.set_voters(name, argument_parsers.split_list(members), force=force)
    output = context.output
    if output.is_json:
        output.json_list(info["voters"], {name: info[name] for name in ("name", "epoch", "voters", "forced")})
    else:
        rows = [
            (
                v["name"],
                v["id"][:8],
                v["state"] or "-",
                "" if v["has_store"] else "this voter has lost its database",
            )
            for v in info["voters"]
        ]
        output.table(("VOTER", "ID", "STATE", "NOTE"), rows)


@keyspace.subcommand("primary")
@click.argument("name", callback=argument_parsers.text, shell_complete=KEYSPACES)
@click.argument("member", required=False, metavar="[NODE]", callback=argument_parsers.text)
def primary(context: Context, name: str, member: str | None) -> None:
    """Show or change the primary of a keyspace.

    The primary is the node that orders all writes to NAME. With NODE, that node becomes the primary. During the
    handover, writes wait briefly and then go to the new primary. If the primary dies, another node takes over
    automatically.

    \b
    peernode keyspace primary stock
    peernode keyspace primary stock b
    """
    with context.connect() as node:
        info = node.primary(name, member)
    if context.output.is_json:
        context.output.document(info)
        return
    lag_ms, since_ms = info["lag_ms"], info["since_ms"]
    context.output.fields(
        {
            "primary": info["primary"] or "none yet: a majority of the voters must be reachable",
            "state": info["state"] or "-",
            "since": format_time(since_ms) if since_ms is not None else "-",
            "lag": f"{lag_ms} ms on this node" if lag_ms is not None else "unknown on this node",
        }
    )


@keyspace.subcommand("keep")
@click.argument("name", callback=argument_parsers.text, shell_complete=KEYSPACES)
@id_option(
    help="Id of the keyspace to keep, as shown by `keyspace ls`.",
)
def keep(context: Context, name: str, keyspace_id: str) -> None:
    """Choose one of several keyspaces with the same name.

    The two sides of a network partition can create NAME with different definitions. This command keeps the keyspace
    with the given ID, and drops the others on every node. Their keys stay on disk. To read them, pass the id of a
    dropped keyspace as --keyspace to get, ls or kv export.

    \b
    peernode keyspace keep bank --id 627e8f2a3f0c1d55
    peernode kv export other.jsonl --keyspace 1b19f4d11c7b8f2e
    """
    with context.connect() as node:
        result = node.keep_keyspace(name, keyspace_id)
    if context.output.is_json:
        context.output.document(result)
        return
    context.output.notice(f"kept {name} {result['id']}")
    for dropped in result["dropped"]:
        context.output.notice(
            f"dropped {dropped}; to read its keys, run: peernode kv export FILE.jsonl --keyspace {dropped}"
        )


@keyspace.subcommand("vouch")
def vouch(context: Context) -> None:
    """Let this node vote again after its data directory moved.

    A data directory that was copied, or restored from a copy, may lack votes that its node has cast. The node
    therefore stops voting until the other voters reinstate it. They do so automatically if they form a majority. If
    all data directories were moved, there is no such majority.

    In that case, run this command to confirm that this directory holds the node's latest state, and that no other
    copy of the node is running. If that is not true, committed writes may be lost.

    \b
    peernode keyspace vouch --node a
    """
    with context.connect() as node:
        node.vouch()
    context.output.result({"vouched": True}, "this node can vote again")


@keyspace.subcommand("drop")
@click.argument("name", callback=argument_parsers.text, shell_complete=KEYSPACES)
@id_option(
    help="Id of the keyspace to drop, as shown by `keyspace ls`.",
)
@click.option(
    "--purge", is_flag=True, help="Also erase the keys of a sharded keyspace. This cannot be undone."
)
def drop(context: Context, name: str, keyspace_id: str, purge: bool) -> None:
    """Drop a keyspace on every node.

    Its keys cannot be accessed under NAME until the keyspace is created again. A sharded keyspace keeps its
    replicas, and requests that use its name are rejected until then. With --purge, all members erase its replicas,
    even if it was dropped earlier. A keyspace with voters gets its keys back only with its original voters.

    \b
    peernode keyspace drop bank --id 627e8f2a3f0c1d55
    """
    with context.connect() as node:
        node.call("keyspace.drop", name=name, id=keyspace_id, purge=purge or None)
    context.output.result(
        {"name": name, "id": keyspace_id, "dropped": True},
        f"dropped {name} {keyspace_id}" + "; the members are erasing its keys" * purge,
    )


def show_table(output: Output, keyspaces: list[Keyspace]) -> None:
    rows = [(k["name"], k["policy"], voters_text(k) or "-", k["id"], note_of(k)) for k in keyspaces]
    output.table(("NAME", "POLICY", "VOTERS", "ID", "NOTE"), rows)


def voters_text(info: Keyspace) -> str:
    """Format the names of a keyspace's voters, marking any that are not alive or lost their database."""
    return ",".join(voter["name"] + voter_suffix(voter) for voter in info["voters"])


def voter_suffix(voter: Voter) -> str:
    if not voter["has_store"]:
        return " (lost)"
    return "" if voter["state"] == "alive" else f" ({voter['state']})"


def note_of(info: Keyspace) -> str:
    placement = info.get("placement")
    if placement and not info["conflict"]:
        return f"{parameters_text(placement)}: {placement['state']}"
    if info["conflict"]:
        keys = f"{info['keys']} keys on this node" if info["keys"] != 1 else "1 key on this node"
        contents = parameters_text(placement) if placement else keys
        return f"conflict: {contents}, created {format_time(info['made_ms'] or 0)} on {info['made_by']}"
    if not info["defined"]:
        return (
            "never created"
            if info["name"] != info["id"]
            else "the keyspace was never created; its name is unknown until the next write to it"
        )
    if len(info["voters"]) == 1:
        return "one voter: writes fail while that voter is unavailable"
    return f"{info['primary']} is the primary" if info["primary"] else ""


COMMANDS = {"keyspace": keyspace}
