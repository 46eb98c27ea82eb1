"""Runs the manual's commands that install another release. They need a package index and the git history."""

import pytest

from peernode.version import VERSION

from ..deployment.distributions import archives, run, run_installer  # noqa: F401 - a fixture
from ..harness.old_releases import ROOT
from .machines import parse_examples

EXAMPLES = parse_examples((ROOT / "docs/operations/deployment.md").read_text())


def example(heading, installer):
    (command,) = (
        step.command for step in EXAMPLES[heading] if step.command.startswith(f"{installer} install")
    )
    return command


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("installer", ["uv tool", "pipx"])
def test_the_previous_release_replaces_this_one(installer, tmp_path, request):
    """After today's wheel, the command with `--force` and the old commit installs 1.0.0, which runs its demo."""
    (wheel,) = request.getfixturevalue("archives").glob("*.whl")
    peernode = (
        run_installer(example("Install", installer).replace("SOURCE", str(wheel)), tmp_path) / "peernode"
    )
    assert run(peernode, "version", home=tmp_path) == f"peernode {VERSION}\n"
    *_, option, source = example("Install another release", "uv tool").replace("URL", ROOT.as_uri()).split()
    run_installer(example("Install", installer).replace("SOURCE", f"{option} {source}"), tmp_path)
    assert run(peernode, "version", home=tmp_path) == "peernode 1.0.0\n"
    run(peernode, "demo", home=tmp_path)
