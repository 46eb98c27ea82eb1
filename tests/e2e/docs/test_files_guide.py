"""Runs every example of the file synchronization guide and reference on two machines."""

import os
import re

import pytest

from ..bridges.directories import texts, write
from ..bridges.held_transfers import prefix_for
from ..bridges.running import ROOT, wait_for_value
from .machines import check_sections, examples_in, two_machines, write_program

PAGE, REFERENCE = "docs/guide/file-sync.md", "docs/reference/file-sync.md"
SITES = (
    "Share a directory",
    "Check the status",
    "Undo a mistake",
    "One-way directories",
    "Restoring a backup",
    "Ignore files",
)
LARGE, SUBDIRECTORIES = ("Large files",), ("Subdirectories",)
LOCAL = {
    r"(?<=files )/etc/nginx/|(?<=[yr] )/etc/nginx/|(?<=[f.] )/etc/nginx/|(?<=files )/srv/": "",
    r"/etc/nginx/|/srv/": ".../",
    r"\bDIR\b": "sites",
    r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-][\d:]+)|[\d.]+ ([MG]iB|%)": "...",
}
"""Puts the directories into each machine's working directory, and leaves out times and sizes."""


@pytest.fixture
def machines(tmp_path):
    with two_machines(tmp_path) as pair:
        for machine in pair:
            write_program(machine.bin / "nginx", "#!/bin/sh\ntouch reloaded\n")
            for name in ("sites", "www"):
                (machine.directory / name).mkdir()
        yield pair


@pytest.mark.fast
def test_every_example_has_a_test():
    """The pages have no example outside the sections that the tests below run completely."""
    check_sections(PAGE, SITES)
    check_sections(REFERENCE, LARGE + SUBDIRECTORIES)


def test_sites(machines):
    """The examples share a directory, undo mistakes, roll back, ignore files, and make one copy receive-only."""
    a, b = machines
    one, two = (it.directory / "sites" for it in machines)
    files = {name: f"{name:<12}" for name in ("shop.conf", "blog.conf", *(f"{it}.conf" for it in range(9)))}

    def wait_for_files(changes):
        files.update(changes)
        expected = {name: text for name, text in files.items() if text}
        wait_for_value(lambda: (texts(one), texts(two)), (expected, expected))

    with examples_in(PAGE, SITES) as examples:
        assert a.run("peernode files status") == "no `peernode files` command is running in this cluster\n"
        write(one, files)
        write(two, {"shop.conf": "from an image"})
        a.start(share := examples.take("peernode files /etc", LOCAL), says="synchronizing")
        a.run_until("peernode files status", says="11 ")
        bridge = b.start(share)
        wait_for_files({"shop.conf.conflict-b": "from an image"})
        wait_for_value((b.directory / "reloaded").exists, True)
        b.run_until(examples.take("peernode files status", LOCAL))
        b.run_until(examples.take("peernode files verify DIR", LOCAL))
        health = examples.take("peernode health")
        for machine in machines:
            machine.run_until(health)

        a.run("cp -a sites backup")
        (b.directory / "reloaded").unlink()
        for kept in b.daemon.home.glob(".files/*.history/*"):  # the page begins with an empty history
            kept.unlink()
        original = dict(files)
        write(one, {"shop.conf": "mistake"})
        wait_for_files({"shop.conf": "mistake"})
        (one / "blog.conf").unlink()
        wait_for_files({"blog.conf": ""})
        b.run(examples.take("peernode files history", LOCAL))
        b.run(examples.take("peernode files recover", LOCAL))
        wait_for_files({"blog.conf": original["blog.conf"]})
        b.run(
            examples.take(
                "peernode files recover",
                LOCAL | {"10m": "$(peernode files history sites | awk 'NR == 2 { print $1 }')"},
            )
        )
        wait_for_files(original)

        for name in ("shop.conf", "blog.conf"):
            write(one, {name: "newer"})
            wait_for_files({name: "newer"})
            a.run(examples.take("cp ", LOCAL))
            wait_for_files(original)

        rules = "".join(f"{examples.take(it).command}\n" for it in ("*", "!*/", "!*.conf"))
        write(one, {".peernodeignore": rules})
        wait_for_files({".peernodeignore": rules})
        write(one, {"new/b.conf": "b", "new/key.pem": "secret"})
        wait_for_value(lambda: texts(two), files | {"new/b.conf": "b"})

        bridge.terminate()
        bridge.wait()
        b.start(examples.take("peernode files /etc", LOCAL), says="synchronizing")
        write(two, {"shop.conf": "local"})
        a.run_until("peernode files status", says="changed only on b: shop.conf")
        b.run(examples.take("peernode files verify /etc", LOCAL))
        assert texts(two)["shop.conf"] == texts(one)["shop.conf"] == original["shop.conf"]


def test_large_files(machines):
    """The status shows the progress of a transfer, and a file above `--max-file-size` is skipped."""
    a, b = machines
    with examples_in(REFERENCE, LARGE) as examples:
        progress, share = (examples.take(it, LOCAL) for it in ("transferring", "peernode files"))
        (gate := b.directory / "gate").touch()
        (a.directory / "www/video").write_bytes(content := os.urandom(3 << 20))
        with (a.directory / "www/image").open("wb") as file:
            file.truncate(101 << 20)
        a.start(share)
        b.start(
            f"{' '.join(prefix_for(gate))} --node b {share.command.removeprefix('peernode')}",
            PYTHONPATH=str(ROOT),
        )
        status = a.run_until("peernode files status", says="transferring on b")
        assert re.search(re.escape(progress.command).replace(r"\.\.\.", ".*"), status)
        gate.unlink()
        a.run_until("peernode files status", says="image: the file is larger than the limit of 100 MiB")
        wait_for_value(lambda: [it.read_bytes() == content for it in (b.directory / "www").iterdir()], [True])


def test_subdirectories(machines):
    """The second machine gets one subdirectory, and not its neighbor."""
    a, b = machines
    write(a.directory / "private", {"shop17/till.conf": "17", "shop1/till.conf": "1"})
    a.run("peernode user add shop17")
    (b.directory / "private").mkdir()
    with examples_in(REFERENCE, SUBDIRECTORIES) as examples:
        local = {r"^\w+\$ +|/srv/": ""}
        a.start(examples.take("server$ peernode files", local), says="synchronizing")
        a.run(examples.take("server$ peernode user", local))
        b.start(examples.take("shop$", local), says="synchronizing")
        wait_for_value(lambda: texts(b.directory / "private"), {"till.conf": "17"})
