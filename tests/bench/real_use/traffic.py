"""The scenarios that measure the IP bytes of a metered site. Each yields the figures of its row, with their cases."""

import os
from collections.abc import Callable
from statistics import mean, median

from .programs import MIRRORS, WRITERS, peernode_mirror
from .rig import OFFICE, SITES, Change, Figures, Rig, Unavailable
from .samples import LINE, create_orders, row_change, sample

DAY_S, MINUTES_A_DAY = 86_400, 1440
EDITS: dict[str, Callable[[bytes], bytes]] = {
    "changed": lambda data: data[: len(data) // 2] + LINE + data[len(data) // 2 + 60 :],
    "prepended": lambda data: LINE + data,
    "appended": lambda data: data + LINE,
}


def median_cost(rig: Rig, new_change: Callable[[], Change]) -> float:
    """Return the median bytes of a recurring event. Its first occurrence belongs to the setup."""
    rig.apply(new_change())
    rig.measure_idle()
    return median(rig.cost(new_change()) for _ in range(rig.plan.repeats))


def idle_megabytes_a_day(rig: Rig) -> float:
    return mean(rig.idle_rates) * DAY_S / 1e6


def write(rig: Rig, program: str, origin: str) -> Figures:
    writer = WRITERS[program](rig, origin)
    yield "", median_cost(rig, lambda: writer(os.urandom(50).hex().encode()))


def small_file(rig: Rig, program: str, origin: str) -> Figures:
    mirror, data = MIRRORS[program](rig, origin), sample("json", 1000, rig.cache)
    yield "", median_cost(rig, lambda: mirror.change("prices", data + os.urandom(4).hex().encode())) / 1e3


def json_file(rig: Rig, program: str, origin: str) -> Figures:
    mirror, data = MIRRORS[program](rig, origin), sample("json", rig.scaled(10**7), rig.cache)
    rig.apply(mirror.change("first", LINE))
    rig.measure_idle()
    yield "", rig.cost(mirror.change("catalog", data)) / 1e6


def edits(kind: str, rig: Rig, program: str, origin: str) -> Figures:
    mirror, data = MIRRORS[program](rig, origin), sample(kind, rig.scaled(5 * 10**7), rig.cache)
    rig.apply(mirror.change("log", data))
    rig.measure_idle()
    for case, edit in EDITS.items():
        data = edit(data)
        yield case, rig.cost(mirror.change("log", data)) / 1e3


def upload(rig: Rig, _program: str, origin: str) -> Figures:
    """The file is random, so that compression cannot hide a second upload."""
    mirror, data = peernode_mirror(rig, origin, OFFICE), sample("random", rig.scaled(10**7), rig.cache)
    rig.apply(mirror.change("first", LINE))
    rig.measure_idle()
    yield "", rig.cost(mirror.change("video", data)) / len(data)


def sql_sync(rig: Rig, _program: str, origin: str) -> Figures:
    rig.start_cluster(SITES)
    paths = {name: create_orders(rig.path(name, "app.db")) for name in SITES}
    for name, path in paths.items():
        rig.peernode(name, "sql", "sync", path, "--table", "orders")
    yield "", median_cost(rig, lambda: row_change(paths[origin], [*paths.values()])) * MINUTES_A_DAY / 1e6


def send_only(rig: Rig, _program: str, origin: str) -> Figures:
    """The figure includes the idle traffic, where the renewals of a lease would be."""
    if "--send-only" not in rig.net.command("sql", "keep", "--help"):
        raise Unavailable("this checkout has no `sql keep --send-only`")
    rig.start_cluster(SITES)
    source, copy = create_orders(rig.path(origin, "app.db")), rig.path("hub", "app.db")
    rig.peernode(origin, "sql", "keep", source, "--send-only")
    rig.peernode("hub", "sql", "keep", copy, "--receive-only")
    row_bytes = median_cost(rig, lambda: row_change(source, [copy]))
    yield "", row_bytes * MINUTES_A_DAY / 1e6 + idle_megabytes_a_day(rig)


def lock(rig: Rig, _program: str, origin: str) -> Figures:
    rig.start_cluster(OFFICE)
    held = rig.path(origin, "held")
    rig.peernode(origin, "lock", "leader", "--", "sh", "-c", 'echo >> "$0"; exec sleep infinity', held)
    rig.wait(held.exists, "the lock")
    rig.measure_idle()
    yield "", idle_megabytes_a_day(rig)


def idle_keep(rig: Rig, _program: str, origin: str) -> Figures:
    rig.start_cluster(OFFICE)
    source, copy = create_orders(rig.path(origin, "app.db")), rig.path("hub2", "app.db")
    started = rig.path(origin, "started")
    rig.peernode(
        origin, "sql", "keep", source, "--", "sh", "-c", 'echo >> "$0"; exec sleep infinity', started
    )
    rig.wait(started.exists, "the writer")
    rig.peernode("hub2", "sql", "keep", copy, "--", "sleep", "infinity")
    rig.apply(row_change(source, [copy]))
    rig.measure_idle()
    rig.apply(row_change(source, [copy]))
    yield "", idle_megabytes_a_day(rig)
