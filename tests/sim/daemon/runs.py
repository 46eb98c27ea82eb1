"""Runs a simulated cluster under faults and checks its client history. The seed determines the whole run."""

import tempfile
from collections import Counter
from pathlib import Path
from random import Random

import msgspec
import trio

from peernode.protocol.inputs import CreateKeyspace, Put
from peernode.protocol.outcomes import KeyspaceCreated

from ...checkers.appends import check_appends
from ...checkers.history import History, Recorder, print_history
from ...checkers.registers import Linearizable, check_registers
from ..mutation import Patch, planted
from ..slow_disks import DISKS
from .clients import KEYSPACE, Client, HotKeyClient, ListAppendClient, PrimaryClient, RegisterClient, Workload
from .faults import FaultInjector
from .simulation import Host, Simulation, simulate

CLIENTS = 8
OPERATIONS = 500
SHORT_RUN = 200
"""The number of operations in a short run, enough to expose a mutant or to check determinism."""
FAULTY_SHARE = 0.7
"""The fraction of all operations that start while faults are being injected."""
ANOMALIES_SHOWN = 3


class Result(msgspec.Struct):
    """The result of one run. `violation` describes the failure, and is empty if the run passed."""

    seed: int
    violation: str = ""
    trace: str = ""
    tried: dict[bool, int] = {}
    done: dict[bool, int] = {}
    faults: Counter[str] = msgspec.field(default_factory=Counter)
    responses: Counter[str] = msgspec.field(default_factory=Counter)
    history: str = ""


def play(
    seed: int,
    *,
    appends: bool = False,
    led: bool = False,
    crowd: bool = False,
    witness: bool = False,
    nat: bool = False,
    operations: int = OPERATIONS,
    mutant: Patch | None = None,
) -> Result:
    """Simulate one seed and check the history. An exception during the run also counts as a violation.

    `appends` runs list-append transactions, `led` uses a keyspace with a primary, and `crowd` makes all clients
    write one key. `witness` makes one of three or four nodes a voter without a full replica. `nat` puts all but one
    or two nodes behind NAT. `mutant` is a bug from mutants.py to apply.
    """
    result = Result(seed)
    client_class = (
        ListAppendClient if appends else PrimaryClient if led else HotKeyClient if crowd else RegisterClient
    )

    async def scenario(simulation: Simulation) -> None:
        history = await run_cluster(
            simulation, Random(f"history/{seed}"), client_class, operations, result, witness, nat
        )
        result.history = print_history(history)
        result.violation = check_history(history, appends=appends)

    with tempfile.TemporaryDirectory() as directory, planted(mutant):
        try:
            result.trace = simulate(seed, Path(directory), scenario)
        except Exception as error:  # noqa: BLE001  it is told, with the seed that shows it again
            result.violation = f"{type(error).__name__}: {error_text(error)}"
    return result


def check_history(history: History, *, appends: bool) -> str:
    """Return a description of the consistency anomalies in `history`, or an empty string if there are none."""
    if appends:
        return "\n".join(str(anomaly) for anomaly in check_appends(history)[:ANOMALIES_SHOWN])
    verdict = check_registers(history)
    return "" if isinstance(verdict, Linearizable) else str(verdict)


async def run_cluster(
    simulation: Simulation,
    random: Random,
    client_class: type[Client],
    operations: int,
    result: Result,
    witness: bool,
    nat: bool = False,
) -> History:
    """Run clients and faults on a cluster of three to five nodes with three voters, and return the history.

    The nodes must converge after the faults stop.
    """
    hosts = [
        simulation.host(f"n{number}", skew_ms=random.randint(-40, 40))
        for number in range(random.choice((3, 3, 3, 4) if witness else (3, 3, 4, 5)))
    ]
    disks = random.choice(DISKS)
    for host in hosts:
        host.sync_s = random.choice(disks)
    hosts[-1].is_witness = witness
    if nat:
        simulation.network.behind_nat = {host.ip for host in hosts[1 + (len(hosts) == 5) :]}
    full_replicas = [host for host in hosts if not host.is_witness]
    await form_cluster(simulation, hosts, client_class.POLICY)
    recorder = Recorder(trio.current_time)
    workload = Workload(full_replicas, recorder, operations)
    faults = FaultInjector(simulation, hosts, random)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(faults.run)
        async with trio.open_nursery() as clients:
            for number in range(CLIENTS):
                clients.start_soon(client_class(workload, number, Random(f"{random.random()}")).run)
            for host in full_replicas if witness else ():
                clients.start_soon(write_default_keyspace, host, workload)
            await workload.wait_until_begun(round(operations * FAULTY_SHARE))
            faults.end()
            await wait_until_healthy(simulation, hosts)
            workload.are_faults_on = False
    await wait_until_converged(simulation, hosts)
    result.tried, result.done, result.faults = workload.tried, workload.done, faults.counts
    result.responses = workload.responses
    return recorder.history()


async def write_default_keyspace(host: Host, workload: Workload) -> None:
    """Keep writing keys without consensus, which a witness counts in its version vector but does not store."""
    while workload.begun < workload.limit:
        await trio.sleep(0.3)
        if host.is_up and host.is_ready:
            with trio.move_on_after(1):
                await host.ask(lambda ref: Put(ref, "default", b"%d" % workload.begun, b"plain"))


async def form_cluster(simulation: Simulation, hosts: list[Host], policy: str) -> None:
    first, *others = hosts
    await first.start()
    ticket = await first.ticket(uses=max(1, len(others)))
    for host in others:
        await host.start(ticket)
    await simulation.until(lambda: all_alive(hosts), "all to be alive")
    created = await first.ask(lambda ref: CreateKeyspace(ref, KEYSPACE, policy))
    assert isinstance(created, KeyspaceCreated), created
    await simulation.until(
        lambda: all(knows_keyspace(host, created.definition.id) for host in hosts), "the keyspace to be known"
    )


async def wait_until_healthy(simulation: Simulation, hosts: list[Host]) -> None:
    await simulation.until(
        lambda: all(host.is_up and host.is_ready for host in hosts) and all_alive(hosts),
        "all to be well again",
    )


async def wait_until_converged(simulation: Simulation, hosts: list[Host]) -> None:
    """Wait until no transaction is in doubt, no key is locked, and all full replicas are equal.

    A witness must hold exactly the entries that voters have committed.
    """
    full_replicas = [host for host in hosts if not host.is_witness]

    def has_converged() -> bool:
        voters = [host.runtime.core.components.transactions.commit.voter for host in hosts]
        is_decided = all(len(voter.locks) == 0 and not any(voter.records.in_doubt()) for voter in voters)
        is_witnessed = all(
            timestamps(it, KEYSPACE) == timestamps(full_replicas[0], KEYSPACE)
            for it in hosts
            if it.is_witness
        )
        return is_decided and len({host.digest for host in full_replicas}) == 1 and is_witnessed

    await simulation.until(has_converged, "all to agree")
    for host in set(hosts) - set(full_replicas):
        assert not timestamps(host, "default"), "a witness holds keys that no voters decide"
        assert "primary.serves" not in host.log.getvalue(), "a witness was a primary"
        assert not any("content.differs" in it.log.getvalue() for it in full_replicas), (
            "a replica covers an entry that it lacks"
        )


def timestamps(host: Host, keyspace: str) -> dict[bytes, int]:
    components = host.runtime.core.components
    return {
        it.key: it.hlc
        for it in components.store.scan(components.keyspaces.resolve_local(keyspace).id, b"", None)
    }


def all_alive(hosts: list[Host]) -> bool:
    return all(one.state_of(other) == "alive" for one in hosts for other in hosts if one is not other)


def knows_keyspace(host: Host, keyspace: int) -> bool:
    return host.runtime.core.components.keyspaces.by_id(keyspace) is not None


def error_text(error: BaseException) -> str:
    """Return the message of `error`, or of its first leaf exception if it is an exception group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return str(error)[:2000]
