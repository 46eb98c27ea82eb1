"""Tools, wheels and Debian root directories, which are unpacked into one directory instead of being installed.

They come from conda-forge, and from the sources with which this machine's apt and pip are configured.
"""

import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ..e2e.harness.old_releases import ROOT

PYTHON = "3.15"
"""The version of Python on which these tests run peernode."""


class Downloads:
    """Builds each directory once. A test that lacks root, a program or a package is skipped."""

    def __init__(self, directory):
        self.directory = directory

    def tools(self, *packages):
        """Return a directory in which these packages of the machine's distribution are unpacked."""
        require("apt-get", "dpkg")

        def unpack(target):
            target.mkdir()
            if (result := attempt("apt-get", "download", *packages, cwd=target)).returncode != 0:
                pytest.skip(f"apt cannot download {', '.join(packages)}: {result.stderr.strip()}")
            for package in list(target.glob("*.deb")):
                run("dpkg", "--extract", package, target)
                package.unlink()

        return self.kept("tools", packages, unpack)

    def wheels(self, python, platforms, *requirements):
        """Return a directory of wheels for a version of Python and some platform tags.

        Without `requirements`, they are the dependencies that bin/requirements.txt pins.
        """
        pinned = ROOT / "bin/requirements.txt"
        options = [
            *("--only-binary=:all:", "--no-deps", f"--python-version={python}"),
            *(f"--platform={platform}" for platform in platforms),
        ]

        def download(target):
            pip("download", "--dest", target, *options, *(requirements or ("--requirement", pinned)))

        return self.kept("wheels", (options, requirements or pinned.read_text()), download)

    def debian_root(self, suite, packages, *, variant="extract", architecture=None):
        """Return a root directory of Debian, which tests must not change.

        The variant `extract` only unpacks the packages, so it works for any architecture. `apt` also configures them.
        """
        require("unshare", "apt-get", root=True)
        options = [f"--variant={variant}", f"--include={','.join(packages)}"]
        options += [f"--arch={architecture}"] if architecture else []

        def bootstrap(target):
            mirror, programs = debian_mirror(), self.tools("mmdebstrap") / "usr/bin"
            # mmdebstrap ignores the settings of this machine's apt, whose mirror may be a snapshot.
            settings = run("apt-config", "dump", "Acquire::Check-Valid-Until").splitlines()
            run(
                *("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"),
                *("mmdebstrap", "--mode=root", "--skip=check/qemu", "--dpkgopt=force-unsafe-io"),
                *(f"--aptopt={setting}" for setting in settings),
                *(*options, suite, target, mirror),
                env=os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"},
            )

        return self.kept(suite, options, bootstrap)

    def kept(self, name, inputs, build):
        """Return the directory that `build(path)` creates from these inputs, unless it exists."""
        path = self.directory / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:12]}"
        if not path.exists():
            unfinished = path.with_suffix(f".{os.getpid()}")
            try:
                build(unfinished)
                if not path.exists():  # another run may share the directory
                    unfinished.rename(path)
            finally:
                shutil.rmtree(unfinished, ignore_errors=True)
        return path


def debian_mirror():
    """Return the URL of the Debian archive that this machine's apt uses."""
    urls = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    if not urls:
        pytest.skip("apt knows no Debian archive; use Debian, and run `apt-get update`")
    return urls[0]


def require(*programs, root=False):
    """Skip the test unless these programs are installed, and the user is root if that is needed."""
    if root and os.geteuid() != 0:
        pytest.skip("this test needs root")
    if missing := [program for program in programs if shutil.which(program) is None]:
        pytest.skip(f"{', '.join(missing)} is not installed")
    if root and (result := attempt("unshare", "--mount", "--pid", "--net", "--fork", "true")).returncode != 0:
        pytest.skip(f"this machine allows no private namespaces: {result.stderr.strip()}")


def build_wheel(directory: Path, source: Path = ROOT):
    """Build the wheel of a checkout in a directory, and return its path."""
    pip("wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", directory, source)
    [wheel] = directory.glob("*.whl")
    return wheel


def pip(command, *arguments):
    return run(sys.executable, "-m", "pip", command, "--quiet", "--no-cache-dir", *arguments)


def run(*command, **options):
    """Run a command that must succeed, and return its output."""
    result = attempt(*command, **options)
    assert result.returncode == 0, (
        f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
    )
    return result.stdout


def attempt(*command, **options):
    options = options if "input" in options else {"stdin": subprocess.DEVNULL, **options}
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)
