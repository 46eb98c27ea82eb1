"""Boots machines with a real systemd."""

import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from ..e2e.docs.machines import parse_examples
from ..e2e.harness.old_releases import ROOT
from .booting import Machine
from .namespaces import debian_root, dependency_wheels, unpacked

MANUAL = (ROOT / "docs/operations/deployment.md").read_text()
HUB_ADDRESS, SHOP_ADDRESS = "192.0.2.1", "192.0.2.2"
LUA_CLIENT = """
import socket
script = "local sum = 0 for i = 1, 100 do sum = sum + i end return sum + #cjson.encode({1})"
with socket.create_connection(("127.0.0.1", 6379)) as connection:
    connection.sendall(f'EVAL "{script}" 0\\r\\n'.encode())
    print(connection.recv(1000).decode().strip())
"""


def command_in(section, start):
    return next(step.command for step in parse_examples(MANUAL)[section] if step.command.startswith(start))


@pytest.fixture(scope="module")
def tools(downloads):
    return unpacked(downloads, "systemd-container")


@pytest.fixture(scope="module")
def layers(downloads, tools, wheel, work_directory):
    """Return the layers of a disk on which peernode is installed for all users, with the manual's commands."""
    root = debian_root(downloads)
    machine = Machine(Path(tempfile.mkdtemp(dir=work_directory), "installation"), tools, [root])
    shutil.copy(wheel, shutil.copytree(dependency_wheels(downloads), machine.disk / "wheels"))
    try:
        machine.boot().run(command_in("Install for all users", "python3"))
        machine.run(command_in("Install without a network", "/opt/peernode/bin/pip"))
        machine.run(command_in("Install for all users", "ln"))
        machine.power_off()
    finally:
        machine.kill()
    return [machine.disk, root]


@pytest.fixture
def boot(tools, layers, work_directory):
    """Yield a function that boots a new machine with a host name."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=work_directory)))

        def booted(name):
            machine = Machine(directory / name, tools, layers)
            stack.callback(machine.kill)
            return machine.boot()

        yield booted


def property_of(machine, unit, name):
    return machine.run(f"systemctl show --value --property {name} {unit}").strip()
