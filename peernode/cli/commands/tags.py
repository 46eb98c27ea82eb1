"""The `tags` commands, for the labels that this node advertises to other members. Each prints the resulting tags."""

import click

from ...client.errors import NotFound
from .. import argument_parsers
from ..completion import TAGS
from ..global_options import Context, client_group
from ..output import one_line


@client_group("tags")
def own_tags(context: Context) -> None:
    """Show or change this node's tags, which all members can see.

    `tags set` and `tags rm` change the tags of a running node. Changes persist across restarts, unless `run --tag`
    specifies a new value for the same tag.

    \b
    peernode tags
    peernode tags set zone=b role=web
    peernode tags rm role
    """
    with context.connect() as node:
        show(context, node.tags())


@own_tags.subcommand("set")
@click.argument("given", nargs=-1, required=True, metavar="K=V...", callback=argument_parsers.tags)
def set_tags(context: Context, given: dict[str, str]) -> None:
    """Set tags on this node.

    \b
    peernode tags set zone=b
    """
    with context.connect() as node:
        show(context, node.set_tags(given))


@own_tags.subcommand("rm")
@click.argument("keys", nargs=-1, required=True, metavar="K...", shell_complete=TAGS)
def remove_tags(context: Context, keys: tuple[str, ...]) -> None:
    """Remove tags from this node.

    Exits with code 3 if the node has none of the tags.

    \b
    peernode tags rm zone
    """
    names = [*map(argument_parsers.to_nfc, keys)]
    with context.connect() as node:
        if node.tags().keys().isdisjoint(names):
            raise NotFound(f"this node has no tag {', '.join(names)}", hint="see: peernode tags")
        show(context, node.set_tags(remove=names))


def show(context: Context, tags: dict[str, str]) -> None:
    if context.output.is_json:
        context.output.document(tags)
        return
    for key, value in sorted(tags.items()):
        print(one_line(f"{key}={value}"))
    if not tags:
        context.output.notice("this node has no tags")
