"""The `catalog` command, which lists the instances of services."""

import click

from ...service_keys import service_prefix
from ..global_options import Context, client_command


def service_name(context: click.Context, param: click.Parameter, name: str | None) -> str | None:
    """The click callback that refuses a name that is not a DNS label."""
    try:
        service_prefix(name)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return name


@client_command("catalog")
@click.argument("name", required=False, callback=service_name)
def catalog(context: Context, name: str | None) -> None:
    """List the instances of the service NAME, or of all services.

    `peernode register --service` adds an instance. Its state is starting, passing, failing or draining, and only
    passing instances are offered to load balancers. A passing instance is shown as unreachable if it has a private
    address that cannot be reached from this node's network. The instances of dead members are not listed.

    \b
    peernode catalog web
    """
    with context.connect() as node:
        instances = sorted(
            node.catalog(name),
            key=lambda instance: (instance["service"], instance["member"], instance["port"]),
        )
    output = context.output
    if output.is_json:
        output.json_list(instances)
    elif instances:
        columns = ("service", "member", "address", "port", "weight", "state", "reason")
        output.table(
            [*map(str.upper, columns)],
            [[instance.get(column) for column in columns] for instance in instances],
        )
    else:
        output.notice(f"no instance of {name or 'any service'} is registered")


COMMANDS = {"catalog": catalog}
