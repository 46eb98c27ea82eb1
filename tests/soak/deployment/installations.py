"""Installs the committed sources in each supported way, and runs a cluster with `--http` outside the checkout.

    python -m tests.soak.deployment.installations

This needs `uv`, `pipx` and a package index, because each installation resolves its own dependencies.
"""

import json
import re
import shutil
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory

from ...e2e.docs.machines import parse_examples
from ...e2e.harness.daemons import environment
from ...e2e.harness.old_releases import extract_commit
from .manifests import dockerfile

MANUAL = Path(__file__).parents[3] / "docs/operations/deployment.md"


def run(directory: Path, *command: str | Path, **variables: str) -> str:
    return subprocess.check_output(command, cwd=directory, env=environment(directory) | variables, text=True)


def run_examples(heading: str, source: str | Path, target: Path, starts: str = "") -> None:
    """Run the manual's commands under `heading` that begin with `starts`. They install into `target`/bin."""
    (target / "bin").mkdir(exist_ok=True)
    replacements = {
        "SOURCE": source,
        "/opt/peernode": target / "opt",
        "/usr/local": target,
        "python3.15": sys.executable,
    }
    variables = {
        "UV_TOOL_DIR": f"{target}/tools",
        "UV_TOOL_BIN_DIR": f"{target}/bin",
        "UV_PYTHON": sys.executable,
    }
    variables |= {
        "PIPX_HOME": f"{target}/tools",
        "PIPX_BIN_DIR": f"{target}/bin",
        "PIPX_MAN_DIR": f"{target}/man",
    }
    for step in parse_examples(MANUAL.read_text())[heading]:
        if step.command.startswith(starts):
            command = re.sub("|".join(replacements), lambda it: str(replacements[it[0]]), step.command)
            run(target, "sh", "-c", command, **variables)


def wheel_for_all_users(sources: Path, target: Path) -> None:
    run(target, sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", sources)
    run_examples("Install for all users", next(target.glob("*.whl")), target)


def offline(sources: Path, target: Path) -> None:
    run_examples("Install for all users", sources, target, "python3")
    run_examples("Install without a network", sources, target)
    run_examples("Install for all users", sources, target, "ln")


def pipx_from_git_url(sources: Path, target: Path) -> None:
    identity = ("-c", "user.name=somebody", "-c", "user.email=somebody@localhost")
    for command in (("init", "--quiet"), ("add", "--all"), (*identity, "commit", "--message", "all")):
        run(sources, "git", *command)
    run_examples("Install", f"git+{sources.as_uri()}", target, "pipx")


def uv_tool(sources: Path, target: Path) -> None:
    run_examples("Install", sources, target, "uv")


def dockerfile_build_stage(sources: Path, target: Path) -> None:
    """Run the COPY and RUN instructions of the Dockerfile's first stage, with this Python."""
    (work := sources / "stage").mkdir()
    for instruction, arguments in dockerfile()[1:]:
        if instruction == "FROM":
            return
        if instruction == "COPY":
            *names, destination = arguments.split()
            run(sources, "cp", "-a", *names, work / destination)
        elif instruction == "RUN":
            script = arguments.replace("/opt/peernode", str(target)).replace("python -m", '"$0" -m')
            run(work, "sh", "-c", script, sys.executable)


def check_cluster(target: Path) -> None:
    def peernode(words: str) -> str:
        return run(target, target / "bin" / "peernode", *words.split())

    try:
        nodes = json.loads(peernode("cluster up -n 3 --http --json"))["nodes"]
        peernode("set greeting hello --acks 2 --node n1")
        assert peernode("get greeting --node n2") == "hello"
        assert peernode("lock job --node n3 -- echo locked") == "locked\n"
        for path in ("/v1/kv/greeting", "/readyz", "/metrics", "/", "/page.js"):
            with closing(HTTPConnection(nodes[2]["http"], timeout=60)) as connection:
                connection.request("GET", path)
                assert connection.getresponse().status == 200, path
    finally:
        peernode("cluster down --purge")


def main() -> None:
    if not (shutil.which("uv") and shutil.which("pipx")):
        sys.exit("uv or pipx is not on the PATH; install them with: pip install uv pipx")
    for install in (wheel_for_all_users, offline, pipx_from_git_url, uv_tool, dockerfile_build_stage):
        with TemporaryDirectory() as target:
            with TemporaryDirectory() as sources:
                extract_commit("HEAD", Path(sources))
                install(Path(sources), Path(target))
            check_cluster(Path(target))
        print(f"{install.__name__.replace('_', ' ')}: replication, a lock and HTTP work", flush=True)


if __name__ == "__main__":
    main()
