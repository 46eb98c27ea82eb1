"""Starts real leaves for tests, on this machine or behind the routers of `nat.py`."""

from peernode.client import Item, PeernodeError

from ...waiting import wait_until
from .daemons import Daemon, Daemons
from .nat import Internet

REFUSED = "local/refused"
PROMPT_REDIAL = "from peernode.features.leaves import dialer\ndialer.HUB_REDIAL_S = 0.2"
"""Code that shortens a leaf's pause between rounds of dials, but not that before a member which has refused it."""


def invite_leaf(hub: Daemon, user: str, *grants: str) -> str:
    """Return a ticket of a user, who is created if necessary and gets grants such as "write sales shop1/"."""
    with hub.connect() as owner:
        if user not in {it["name"] for it in owner.call("user.list")}:
            owner.call("user.add", name=user)
        for grant in grants:
            owner.call("user.grant", name=user, **grant_parameters(grant))
        return str(owner.call("ticket.create", client=True, user=user)["ticket"])


def ungrant(hub: Daemon, user: str, *grants: str) -> None:
    with hub.connect() as owner:
        for grant in grants:
            owner.call("user.ungrant", name=user, **grant_parameters(grant))


def grant_parameters(grant: str) -> dict[str, str | bytes]:
    level, keyspace, *prefix = grant.split()
    return {"level": level, "scope": "keys", "keyspace": keyspace, "prefix": "".join(prefix).encode()}


def start_leaf(leaf: Daemon, *options: str, prefix: tuple[str, ...] = ()) -> Daemon:
    """Start `run --leaf` with further options, and wait until it is ready. It need not reach a member for that."""
    return leaf.start("--leaf", *options, listen=None, prefix=prefix)


def add_leaf(
    daemons: Daemons,
    hub: Daemon,
    user: str,
    *grants: str,
    options: tuple[str, ...] = (),
    prefix: tuple[str, ...] = (),
) -> Daemon:
    """Enroll a leaf that has the name of its new user, and wait for its link. See `invite_leaf` for `grants`."""
    ticket = invite_leaf(hub, user, *grants)
    leaf = start_leaf(daemons(user), "--ticket", ticket, *options, prefix=prefix)
    await_uplink(leaf)
    return leaf


def add_leaf_behind_nat(
    internet: Internet, site: str, *grants: str, options: tuple[str, ...] = (), prefix: tuple[str, ...] = ()
) -> Daemon:
    """Like `add_leaf`, at a new site. Start it again with `start_leaf(leaf, prefix=internet.hosts[site].prefix)`."""
    host = internet.hosts[site] = internet.add_site_machine(site)
    return add_leaf(
        internet.daemons, internet["hub"], site, *grants, options=options, prefix=(*host.prefix, *prefix)
    )


def uplink_events(leaf: Daemon) -> list[str]:
    """Return the log lines about a leaf's link since its last start."""
    lines = leaf.log.read_text().rpartition(" daemon.started ")[2].splitlines()
    return [line for line in lines if " uplink." in line]


def await_uplink(leaf: Daemon, count: int = 1) -> None:
    """Wait until a leaf has connected `count` times since its last start."""
    try:
        wait_until(lambda: sum(" uplink.connected " in line for line in uplink_events(leaf)) >= count)
    except AssertionError as failure:
        failure.add_note(leaf.log.read_text())
        raise


def await_grants(leaf: Daemon, count: int) -> None:
    """Wait until a leaf is connected, and knows of exactly `count` grants."""
    with leaf.connect() as site:
        wait_until(
            lambda: (it := site.status()["leaf"])["member"] and len(it["grants"]) == count,
            what=f"{leaf.name} to have {count} grants",
        )


def await_empty_outbox(leaf: Daemon) -> None:
    """Wait until each write of a leaf has been uploaded or refused."""
    with leaf.connect() as site:
        wait_until(lambda: site.status()["leaf"]["waiting_rows"] == len(values_of(leaf, REFUSED)))


def values_of(daemon: Daemon, keyspace: str) -> dict[str, bytes]:
    """Return the values of a keyspace by key, once the daemon serves it."""

    def listing() -> list[list[Item]]:
        try:
            with daemon.connect() as node:
                return [list(node.scan(keyspace=keyspace))]
        except PeernodeError as error:
            if error.code not in ("unavailable", "not_allowed"):  # a grant may be on its way
                raise
            return []

    return {it.key.decode(): it.value for it in wait_until(listing, what=f"{daemon.name} to list keys")[0]}


def await_values(daemon: Daemon, keyspace: str, expected: dict[str, bytes]) -> None:
    """Wait until a keyspace has exactly these keys and values."""
    try:
        wait_until(lambda: values_of(daemon, keyspace) == expected, what=f"{keyspace} on {daemon.name}")
    except AssertionError as failure:
        failure.add_note(f"it has {values_of(daemon, keyspace)}, and not {expected}")
        raise
