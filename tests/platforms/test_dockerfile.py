"""The Dockerfile, built and run by podman without a network.

No registry is used. A Debian root with Python and the wheels that the build needs stands in for the base image.
"""

import re

import pytest

from ..e2e.harness.old_releases import ROOT
from ..waiting import wait_until
from .booted_machines import LUA_CLIENT
from .downloads import PYTHON, attempt, pip, run
from .namespaces import (
    KINDS,
    PYTHON_PREFIX,
    children_of,
    debian_root,
    dependency_wheels,
    entering,
    namespaces,
    unpacked,
)

DOCKERFILE = ROOT / "docs/deploy/Dockerfile"
IMAGE = "peernode:local"
PODMAN = (
    *("podman", "--storage-driver=overlay", "--runtime=crun"),
    *("--cgroup-manager=cgroupfs", "--events-backend=none"),
)
WITHOUT_HOST_SERVICES = "--pull=never --cgroups=disabled --network=none --ulimit=host --log-driver=k8s-file"
CONFINED = "--read-only --cap-drop=all --security-opt=no-new-privileges"


@pytest.fixture(scope="module")
def podman(downloads, work_directory):
    """Yield the start of a podman command whose storage has the image."""
    tools, root = unpacked(downloads, "podman", "crun"), debian_root(downloads)
    (directory := work_directory / "podman").mkdir()
    with namespaces(tools, directory, "touch ready; sleep infinity & wait") as process:
        wait_until(lambda: (directory / "ready").exists() or process.poll() is not None)
        assert process.poll() is None, (directory / "log").read_text()
        [first] = children_of(process.pid)
        command = (
            *entering(first, *KINDS, "--wd"),
            f"TMPDIR={directory}",
            *PODMAN,
            f"--root={directory}/storage",
        )
        import_base_image(command, downloads, root, directory / "base.tar")
        options = (
            "--pull=never",
            "--isolation=chroot",
            "--layers=false",
            "--format=docker",
        )  # keeps HEALTHCHECK
        run(*command, "build", *options, "--file", DOCKERFILE, "--tag", IMAGE, ROOT)
        yield command


def import_base_image(podman, downloads, root, archive):
    [name] = set(re.findall(r"^FROM (\S+)", DOCKERFILE.read_text(), re.MULTILINE))
    assert name.startswith(f"python:{PYTHON}"), "the stand-in has another version of Python"
    backend = downloads.kept(
        "hatchling",
        PYTHON,
        lambda target: pip(
            "download", "--dest", target, "--only-binary=:all:", f"--python-version={PYTHON}", "hatchling"
        ),
    )
    wheels = (dependency_wheels(downloads), backend)
    contents = [word for directory in wheels for word in ("-C", directory.parent, directory.name)]
    run("tar", "--create", "--file", archive, "-C", root, ".", *contents)
    links = " ".join(f"/{directory.name}" for directory in wheels)
    variables = (f"PATH={PYTHON_PREFIX}/bin:/usr/sbin:/usr/bin", "PIP_NO_INDEX=1", f"PIP_FIND_LINKS={links}")
    run(*podman, "import", *(f"--change=ENV {variable}" for variable in variables), archive, name)
    archive.unlink()


def test_the_image_serves_and_keeps_its_volume(podman):
    """A confined container becomes healthy, runs Lua and stops cleanly. Its successor has the same data."""

    def start():
        options = f"{WITHOUT_HOST_SERVICES} {CONFINED} -e PEERNODE_REDIS=true -v peernode:/var/lib/peernode"
        run(*podman, "run", "-d", "--name", "peernode", "--hostname", "node1", *options.split(), IMAGE)
        # Without systemd, podman does not schedule the health check.
        wait_until(lambda: attempt(*podman, "healthcheck", "run", "peernode").returncode == 0, 180)

    def inside(*command):
        return run(*podman, "exec", "peernode", *command).strip()

    start()
    assert inside("id", "-u") == "10001"
    inside("peernode", "set", "tea", "3.50")
    assert inside("python", "-c", LUA_CLIENT) == ":5053"
    run(*podman, "stop", "--time=60", "peernode")
    assert run(*podman, "inspect", "--type=container", "--format={{.State.ExitCode}}", "peernode") == "0\n"
    run(*podman, "rm", "peernode")

    start()
    assert inside("peernode", "get", "tea") == "3.50"
    assert inside("peernode", "health") == "healthy"
    run(*podman, "rm", "--force", "--time=60", "peernode")


def test_the_health_check_fails_until_the_node_has_joined(podman):
    """A node whose seed does not answer serves its probes, but is not healthy."""
    options = f"{WITHOUT_HOST_SERVICES} -e PEERNODE_SEED=127.0.0.1:9"
    run(*podman, "run", "-d", "--name", "waiting", *options.split(), IMAGE)
    wait_until(lambda: "join.waiting" in attempt(*podman, "logs", "waiting").stderr, 180)
    assert attempt(*podman, "healthcheck", "run", "waiting").returncode == 1
    run(*podman, "rm", "--force", "--time=60", "waiting")
