"""Tests that `peernode files` does not treat files on a missing or hidden volume as deleted."""

import pytest

from ...waiting import wait_until
from .directories import DirectoryPair, texts, write
from .mounts import can_mount, mount_namespace
from .running import TIMEOUT_S

pytestmark = pytest.mark.skipif(not can_mount(), reason="mounting needs root and unshare")

FILES = {"site": "site", "tls certs/a.pem": "a", "tls certs/old/b.pem": "b", "plain/c": "c"}


@pytest.fixture
def namespace():
    with mount_namespace() as made:
        yield made


class MountedPair(DirectoryPair):
    """A synchronized directory pair in which `tls certs` on n2 is a bind mount from the same device."""

    def __init__(self, bridges, namespace):
        self.namespace, self.volume = namespace, bridges.directory / "n2/volume"
        self.mount_point = bridges.directory / "n2/sites/tls certs"
        self.volume.mkdir(), self.mount_point.mkdir(parents=True)
        self.mount()
        super().__init__(bridges, FILES, view=namespace.view, prefix=namespace.prefix)
        self.expected = dict(FILES)

    def mount(self):
        self.namespace.run("mount", "--bind", self.volume, self.mount_point)

    def assert_paused(self, name, cause):
        """Check that the directory is reported and left alone, while other paths are still synchronized."""
        wait_until(
            lambda: any(cause in it for directory in self.status() for it in directory["problems"]),
            TIMEOUT_S,
            cause,
        )
        assert [it["equal"] for it in self.status()] == [False, False]
        incoming = f"{name}/incoming-{len(self.expected)}"
        write(self.one, {incoming: "incoming"})
        (
            self.two / "site"
        ).unlink()  # deletes are delayed longest, so a wrong delete would arrive no later than this one
        del self.expected["site"]
        self.expected[incoming] = "incoming"
        wait_until(lambda: not (self.one / "site").exists(), TIMEOUT_S)
        assert (texts(self.one), (self.two / incoming).exists()) == (self.expected, False)
        write(self.two, {"site": "site"})
        self.expected["site"] = "site"


def test_a_volume_that_is_missing_at_the_start_deletes_nothing(bridges, namespace):
    """Synchronization of a missing volume pauses until the volume is mounted again.

    If the volume is permanently lost, creating `.peernode-resume` refills the directory from the cluster.
    """
    pair = MountedPair(bridges, namespace)
    pair.bridge.kill()
    namespace.run("umount", pair.mount_point)
    pair.mount_point.rmdir()
    pair.bridge.start()
    pair.assert_paused("tls certs", "no volume is mounted any more at tls certs")
    pair.mount_point.mkdir()
    pair.mount()
    pair.wait_for_files(pair.expected)

    namespace.run("umount", "--lazy", pair.mount_point)
    pair.assert_paused("tls certs", ".peernode-resume")
    (pair.two / ".peernode-resume").touch()
    pair.wait_for_files(pair.expected)


def test_a_mount_over_a_volume_or_a_directory_deletes_nothing(bridges, namespace):
    """Mounting over a subdirectory neither deletes the hidden files nor replicates the mounted ones.

    A new volume that has a copy of all files is accepted.
    """
    pair = MountedPair(bridges, namespace)
    other, plain = bridges.directory / "n2/other", bridges.directory / "n2/sites/plain"
    write(other, {"a.pem": "foreign", "foreign": "foreign"})
    for name, mount in (("tls certs", ("--bind", other)), ("plain", ("-t", "tmpfs", "tmpfs"))):
        namespace.run("mount", *mount, plain.with_name(name))
        pair.assert_paused(name, f"another volume is mounted at {name}")
        namespace.run("umount", "--lazy", plain.with_name(name))
        pair.wait_for_files(pair.expected)
    pair.shell("cp -a sites/plain copy")
    namespace.run("mount", "--bind", bridges.directory / "n2/copy", plain)
    write(pair.one, {"plain/d": "d"})
    pair.wait_for_files(pair.expected | {"plain/d": "d"})


def test_an_unreadable_directory_deletes_nothing_and_is_reported(bridges):
    """An unreadable directory is reported, and its files are not deleted elsewhere.

    The bridge runs without the capabilities that let root read everything.
    """
    unprivileged = ("setpriv", "--bounding-set=-dac_override,-dac_read_search", "--inh-caps=-all")
    pair = DirectoryPair(bridges, FILES, prefix=unprivileged)
    for directory, cause in ((pair.two / "tls certs", "Permission denied"), (pair.two, "cannot be read")):
        directory.chmod(0)
        write(directory, {"hidden": "hidden"})
        wait_until(lambda cause=cause: cause in str(pair.status()[1]["problems"]), TIMEOUT_S, cause)
        assert (texts(pair.one), [it["equal"] for it in pair.status()]) == (FILES, [False, False])
        (directory / "hidden").unlink()
        directory.chmod(0o755)
        pair.wait_for_files(FILES)
