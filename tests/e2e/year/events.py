"""The table of ordinary events. The clients keep working during each.

An event is a function of the year. Where it calls `check_business`, its condition still lasts, and work must go on.
"""

import json
import socket
import time
from collections.abc import Callable

from ...waiting import DEADLINE_S, wait_until
from ..harness.forking import PEERNODE
from .actions import (
    MOMENT_S,
    close_shop,
    cut_power,
    frozen,
    hardware_set,
    interrupt,
    leave,
    migration,
    pass_days,
    restore_snapshot,
    run_sqlite,
    sender_perhaps_stopped,
    set_clocks,
    shuffled,
    stopped,
    take_snapshot,
)
from .checks import (
    Year,
    await_alert,
    await_checks,
    await_no_blame,
    check_business,
    health,
    pass_time,
    short_disks,
)
from .installation import PROBLEMS_S, Member, await_ready, ready_lines, start_daemon
from .till import CANCELLATION, LOGIN, LOGOUT, PAYMENT, SALE

Event = Callable[[Year], None]

EVENTS: dict[str, Event] = {}
LASTING: set[str] = set()
"""The events that outlast a threshold of the alert. A year has each of them only once."""

NO_BRIDGES = ("daemon", "webshop")
"""The services that are not clients of the kind that `peernode service` installs."""


def event(function: Event) -> Event:
    EVENTS[function.__name__] = function
    return function


def lasting_event(function: Event) -> Event:
    LASTING.add(function.__name__)
    return event(function)


# Restarts


@event
def daemons_restart(year: Year) -> None:
    for machine in (
        year.random.choice(year.installation.members),
        year.random.choice(year.installation.shops),
    ):
        machine.services["daemon"].restart()


@event
def bridges_restart(year: Year) -> None:
    for machine in (
        year.random.choice(year.installation.servers),
        year.random.choice(year.installation.shops),
    ):
        for name in shuffled(year, [name for name in machine.services if name not in NO_BRIDGES]):
            machine.services[name].restart()


@event
def applications_restart(year: Year) -> None:
    year.random.choice(year.installation.members).services["webshop"].restart()
    year.installation.writer().services["site"].restart()
    for shop in year.installation.shops:
        shop.till.stop(is_crash=year.random.random() < 0.5)
        shop.till.start()


@event
def daemon_starts_last(year: Year) -> None:
    machine = year.random.choice(year.installation.machines)
    machine.shut_down()
    machine.boot([name for name in machine.services if name != "daemon"])
    pass_time(MOMENT_S)
    machine.services["daemon"].start()


@event
def service_is_away(year: Year) -> None:
    with stopped(year.random.choice([*year.random.choice(year.installation.machines).services.values()])):
        pass_time(MOMENT_S)


@event
def all_machines_reboot(year: Year) -> None:
    for machine in shuffled(year, year.installation.machines):
        machine.shut_down()
    for machine in shuffled(year, year.installation.machines):
        machine.boot()
        pass_time(year.random.uniform(0, 2))


# Power


@event
def power_cut_of_one_machine(year: Year) -> None:
    cut_power(year, [year.random.choice(year.installation.machines)])


@event
def power_cut_of_all_machines(year: Year) -> None:
    cut_power(year, shuffled(year, year.installation.machines))


# Planned work


@event
def rolling_upgrade(year: Year) -> None:
    """The steps of docs/operations/upgrading.md, with the same version."""
    for machine in year.installation.machines:
        machine.run("ok-to-stop", "--wait", "10m")
        if "site" in machine.services:
            machine.services["site"].stop()
        earlier = ready_lines(machine)
        machine.services["daemon"].restart()
        await_ready(machine, earlier)
        for name in [name for name in machine.services if name not in (*NO_BRIDGES, "alert")]:
            machine.services[name].restart()


@event
def member_leaves_and_returns(year: Year) -> None:
    member = year.random.choice(year.installation.members)
    leave(member)
    check_business(year)
    member.boot()


@event
def machine_is_replaced(year: Year) -> None:
    """The steps of docs/operations/replace-a-machine.md."""
    installation = year.installation
    old = year.random.choice(installation.members)
    new = installation.add_member("server" if old.is_server else "web")
    installation.install_applications(new)
    leave(old)
    installation.members.remove(old)
    new.run("forget", old.name)


@lasting_event
def server_is_down_for_a_day(year: Year) -> None:
    server = year.random.choice(year.installation.servers)
    server.shut_down()
    check_business(year)
    await_alert(year, server)
    pass_days(year, 1)
    check_business(year)
    server.boot()


# Mistakes


@event
def start_with_a_wrong_option(year: Year) -> None:
    server, shop = year.random.choice(year.installation.servers), year.random.choice(year.installation.shops)
    mistakes = (
        (server, "daemon", "--listen", "--lisen"),
        (server, "shared", "shared", "private"),
        (server, "collector", "till/*", "tills/*"),
        (shop, "daemon", "--leaf", None),
        (shop, "shared", "--receive-only", None),
        (shop, "sender", f"till/{shop}", "till/shop"),
        (shop, "sender", "--send-only", None),
    )
    for machine, name, right, wrong in year.random.sample(mistakes, 3):
        service = machine.services[name]
        assert right in service.words
        with stopped(service):
            words = [wrong if word == right else word for word in service.words]
            interrupt(machine, [word for word in words if word], after_s=3)


@event
def port_is_in_use(year: Year) -> None:
    member = year.random.choice(year.installation.members)
    daemon = member.services["daemon"]
    with stopped(daemon), socket.create_server(("127.0.0.1", member.port)):
        assert member.spawn(daemon.words, daemon.log).wait(DEADLINE_S) != 0


@event
def commands_are_interrupted(year: Year) -> None:
    server, name = year.random.choice(year.installation.servers), year.installation.new_name("kiosk")
    backup = [*PEERNODE, "backup", str(server.root / f"{name}.jsonl.gz")]
    for words in (backup, server.script("add-shop", name)):
        interrupt(server, words, after_s=year.random.uniform(0.2, 1))
        server.run_program(*words)
    close_shop(server, name)


# Clocks


@event
def clock_is_off_and_is_stepped(year: Year) -> None:
    machine = year.random.choice(year.installation.machines)
    machine.hardware.is_synchronized = False
    machine.hardware.wall_ahead_s += year.random.choice((-8, -3, 3, 8))
    pass_time(MOMENT_S)
    check_business(year)
    await_no_blame(year, machine)
    set_clocks(year)


@event
def machine_sleeps(year: Year) -> None:
    """To the cluster, a writer that sleeps has crashed."""
    machine = year.random.choice(year.installation.machines)
    if machine is year.installation.writer():
        year.crashed_writer = machine
    with frozen([machine]):
        machine.hardware.slept_s += MOMENT_S


@event
def virtual_machines_are_paused(year: Year) -> None:
    with frozen(year.installation.members):
        for member in year.installation.members:
            member.hardware.wall_ahead_s -= MOMENT_S
    check_business(year)
    set_clocks(year)


# Disks


@event
def disks_are_85_percent_full(year: Year) -> None:
    with hardware_set(year.installation.machines, "disk_used_share", 0.85):
        shop = year.random.choice(year.installation.shops)
        shop.shut_down()
        shop.boot()
        check_business(year)
        await_checks(year, short_disks)


@event
def syncs_take_10_ms(year: Year) -> None:
    with hardware_set(year.installation.machines, "sync_delay_s", 0.01):
        pass_time(MOMENT_S)
        check_business(year)
        await_checks(year, health)


@event
def member_is_restored_from_a_snapshot(year: Year) -> None:
    member = year.random.choice(year.installation.members)
    take_snapshot(member)
    for _ in range(3):
        check_business(year)
    member.services["site"].stop()
    with year.clients.resting():
        member.run("ok-to-stop", "--wait", "10m")
        restore_snapshot(member)


@event
def shop_is_restored_from_a_snapshot(year: Year) -> None:
    """The shop has sold nothing since the snapshot, or it would have lost those sales."""
    shop = year.random.choice(year.installation.shops)
    shop.till.stop()
    check_business(year)
    take_snapshot(shop)
    check_business(year)
    restore_snapshot(shop)


# Housekeeping


@event
def nightly_tar_and_rsync(year: Year) -> None:
    """Both programs have an exit code for files that change meanwhile."""
    for machine in year.installation.machines:
        machine.run_program("sh", "-c", "tar -cf ../nightly.tar . || [ $? = 1 ]")
        machine.run_program("sh", "-c", "rsync -a --delete . ../nightly || [ $? = 24 ]")


@event
def backup_is_made_and_tested(year: Year) -> None:
    """The recipe's test runs beside the server, and another machine restores the data into a new cluster."""
    server, orders = year.random.choice(year.installation.servers), year.clients.orders
    spare = year.installation.new_machine(Member, "spare")
    server.run("backup", "--identity", spare.root / "server.tar.gz")
    server.run_program("tar", "-cPf", spare.root / "services.tar", server.srv / "closed")
    server.run_program(*server.script("test-backup", str(spare.root)))
    server.run("backup", spare.root / "all.jsonl.gz")
    start_daemon(spare)
    spare.run("restore", spare.root / "all.jsonl.gz")
    assert spare.run("get", "-k", "shop", f"orders/{orders - 1}").strip() == "tea"
    spare.shut_down()


@event
def tickets_users_and_keyspaces_are_tidied(year: Year) -> None:
    server, name = year.random.choice(year.installation.servers), year.installation.new_name("kiosk")
    server.run_program(*server.script("add-shop", name))
    server.run("invite")
    for ticket in json.loads(server.run("ticket", "list", "--json")):
        if not ticket["used_by"] and not ticket.get("admitted"):
            server.run("ticket", "revoke", ticket["id"])
    close_shop(server, name)


# Applications


@event
def newest_rows_change_unwatched(year: Year) -> None:
    for shop in year.installation.shops:
        shop.till.work(SALE, LOGIN, SALE)
    check_business(year)
    for shop in year.installation.shops:
        with stopped(shop.services["sender"]):
            shop.till.work(*year.random.sample((CANCELLATION, LOGOUT, PAYMENT), 2))


@event
def migration_in_place(year: Year) -> None:
    for shop in year.installation.shops:
        with sender_perhaps_stopped(year, shop):
            shop.till.execute(migration(year))
    writer = year.installation.writer()
    writer.run_program(*writer.manage("migrate", "auth", "0011"))
    writer.run_program(*writer.manage("migrate"))


@event
def migration_by_a_copy(year: Year) -> None:
    for shop in year.installation.shops:
        with sender_perhaps_stopped(year, shop):
            shop.till.stop()
            copy = shop.till.file.with_name("upgraded.db")
            run_sqlite(shop, shop.till.file, f".backup {copy}")
            shop.till.execute_on_copy(copy, migration(year))
            copy.rename(shop.till.file)
            shop.till.start()


@event
def vacuum_and_analyze(year: Year) -> None:
    for shop in year.installation.shops:
        with sender_perhaps_stopped(year, shop):
            shop.till.work("DELETE FROM session;")
            shop.till.execute("VACUUM; ANALYZE; PRAGMA wal_checkpoint(TRUNCATE);")


@event
def maintenance_with_the_sqlite_shell(year: Year) -> None:
    writer, shop = year.installation.writer(), year.installation.shops[0]
    for machine, file in ((writer, writer.site), (shop, shop.till.file)):
        run_sqlite(machine, file, "ANALYZE", "VACUUM", f".backup {machine.root}/backup.db")
    for member in year.installation.members:
        run_sqlite(member, member.site, f"VACUUM INTO '{member.root / year.installation.new_name('copy')}'")
    for server in year.installation.servers:
        run_sqlite(server, server.srv / f"tills/{shop}.db", "SELECT count(*) FROM sale")


# Shops


@lasting_event
def shops_are_off_for_a_night(year: Year) -> None:
    """One is shut down, and the other is unplugged. The night is longer than `--problems`, but not than `--away`."""
    end_s = time.monotonic() + PROBLEMS_S + MOMENT_S
    orderly, unplugged = shuffled(year, year.installation.shops)
    orderly.shut_down()
    unplugged.cut_power()
    check_business(year)
    pass_time(end_s - time.monotonic())
    orderly.boot()
    unplugged.boot()


@lasting_event
def shop_is_off_for_a_holiday(year: Year) -> None:
    shop = year.random.choice(year.installation.shops)
    shop.shut_down()
    check_business(year)
    await_alert(year, shop)
    pass_days(year, 14)
    check_business(year)
    shop.boot()


@event
def prices_change_while_a_server_and_a_shop_are_off(year: Year) -> None:
    """The shop returns before the server that has missed the change."""
    server, shop = year.random.choice(year.installation.servers), year.random.choice(year.installation.shops)
    server.shut_down()
    check_business(year)
    shop.shut_down()
    check_business(year)
    shop.boot()
    server.boot()


@lasting_event
def large_file_takes_an_hour(year: Year) -> None:
    """The transfer is longer than `--problems`."""
    size, path = 12 << 20, "shared/video.mp4"
    with hardware_set(year.installation.shops, "download_s_per_byte", (PROBLEMS_S + MOMENT_S) / size):
        year.clients.put_file(year.installation.servers[0], path, year.random.randbytes(size))
        arrived = [shop.srv / path for shop in year.installation.shops]
        wait_until(lambda: all(file.exists() for file in arrived), year.patience_s, "the large file")
    check_business(year)
    (year.installation.servers[0].srv / path).unlink()
    del year.clients.files[path]
