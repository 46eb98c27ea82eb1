"""The conflict log lists a value that a node has lost while it was away, unless its replacement had seen it."""

import pytest
import trio

from .runs import all_alive
from .simulation import simulate


def lost_values(host):
    conflicts = host.runtime.core.components.conflict_log.list_conflicts(b"", 0)
    return [entry.value for keys in conflicts.values() for entries in keys.values() for entry in entries]


@pytest.mark.seeds(8, sample=1)
@pytest.mark.parametrize("is_seen", [True, False], ids=["seen", "unseen"])
@pytest.mark.parametrize("absence", ["kill", "stop", "partition"])
def test_overwrite_during_an_absence(tmp_path, seed, absence, is_seen):
    """The node that returns hears of the overwrite from a third member first, or from its author."""

    async def scenario(simulation):
        hosts = away, writer, third = [simulation.host(name) for name in "abc"]
        await away.start()
        for host in (writer, third):
            await host.start(await away.ticket(uses=1))

        async def settle():
            await simulation.until(
                lambda: all_alive(hosts) and len({it.digest for it in hosts}) == 1, "agreement"
            )

        def cut_off():
            for host in (writer, third):
                simulation.network.cut(away.ip, host.ip)

        await settle()
        if not is_seen:
            cut_off()
        await away.put(b"key", b"old")
        await trio.sleep(0.1)
        if absence == "partition":
            cut_off()
        else:
            await getattr(away, absence)()
        await trio.sleep(simulation.random.uniform(0, 20))
        await writer.put(b"key", b"new")
        await trio.sleep(1)
        simulation.network.heal()
        if not away.is_up:
            await away.start()
        await settle()
        await trio.sleep(5)
        assert lost_values(third) == ([] if is_seen else [b"old"])

    simulate(seed, tmp_path, scenario)
