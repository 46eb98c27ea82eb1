"""A hub that changes its port or name keeps its leaves, or says which ones it has left behind."""

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import add_leaf, await_uplink, start_leaf
from ..redis.servers import free_port


def complaints(hub: Daemon) -> list[str]:
    with hub.connect() as node:
        return [it for it in node.health()["reasons"] if "still dial" in it]


def test_the_port_moves_in_the_manuals_order(daemons: Daemons) -> None:
    """A move in one step is reported. A leaf learns the new address at the old one, and then follows."""
    hub = daemons("hub").start()
    old, new = hub.address, f"127.0.0.1:{free_port()}"
    for command in ("logs", "status", "health"):
        assert daemons.command(command, "--all", "--node", "hub").stderr == ""
    shop = add_leaf(daemons, hub, "shop")
    wait_until((hub.directory / "told-addresses").exists)
    for command in ("logs", "status", "health"):
        assert "--all omits leaves" in daemons.command(command, "--all", "--node", "hub").stderr
    assert "because it is a leaf" in daemons.command("logs", "--all", "--node", "shop").stderr
    shop.terminate()

    def restart_hub(listen: str, advertise: str) -> list[str]:
        hub.terminate()
        return complaints(hub.start("--advertise", advertise, listen=listen))

    assert restart_hub(old, old) == []
    for listen, advertise in ((new, new), (new, old), (old, new)):
        [complaint] = restart_hub(listen, advertise)
        assert f"still dial {old}: shop; " in complaint
    await_uplink(start_leaf(shop))
    wait_until(lambda: any(new in it.read_text() for it in shop.directory.glob("uplink/*/members")))
    wait_until(lambda: complaints(hub) == [], what="the hub to note the connection")
    shop.terminate()
    assert restart_hub(new, new) == []
    await_uplink(start_leaf(shop))
