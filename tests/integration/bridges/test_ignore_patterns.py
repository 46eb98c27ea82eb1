"""`.peernodeignore` has the same semantics as `.gitignore`.

To compare N generated directory trees with `git check-ignore`:

    python -m tests.integration.bridges.test_ignore_patterns N
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from random import Random

import pytest

from peernode.bridges.files.ignore.rules import IgnoreRules
from peernode.client import PeernodeError

from ...e2e.redis.servers import require_program

NAMES = (
    "a",
    "b",
    "ab",
    "a.conf",
    "b.pem",
    "A",
    "é",
    "a b",
    "a ",
    " a",
    "!a",
    "#a",
    "[a]",
    "*",
    "a\\",
    "-",
    "]",
    "7",
)
WILDCARDS = (
    *(
        "*",
        "*",
        "*",
        "**",
        "**",
        "***",
        "?",
        "??",
        "*.conf",
        "a*",
        "*b",
        "*a*",
        "a**b",
        "**b",
        "*.*",
        "[ab]",
        "[!a]",
    ),
    *(
        "[^a]*",
        "[a-b]*",
        "[b-a]",
        "[]]",
        "[!]]",
        "[a-]",
        "[--a]",
        "[a",
        "[a/b]",
        r"[\]a]",
        r"[A-\a]",
        "[[:alpha:]]",
    ),
    *(
        "[[:digit:][:upper:]]",
        "[[:punct:]]*",
        "*[[:space:]]",
        "[[:none:]]",
        "[[:a]",
        "[é]?",
        "[a-b-7]",
        "",
        ".",
    ),
)


def random_line(rng: Random) -> str:
    def component() -> str:
        name = rng.choice(NAMES[:5] if rng.random() < 0.6 else NAMES)
        escaped = re.sub(r"([^\w.])", r"\\\1", name)
        return rng.choice((rng.choice(WILDCARDS), rng.choice(WILDCARDS), escaped, name.rstrip("\\")))

    glob = "/".join(component() for _ in range(rng.choice((1, 1, 1, 2, 2, 3, 4))))
    return "".join(
        (rng.choice(("", "", "!")), rng.choice(("", "", "/")), glob, rng.choice(("", "", "", "/", "  ")))
    )


def make_tree(rng: Random, root: Path, prefix: str = "") -> dict[bytes, bool]:
    """Create files, directories and ignore files. Returns whether each path is a directory."""
    if not prefix or rng.random() < 0.2:
        lines = [line for _ in range(rng.randint(1, 8)) if (line := random_line(rng)).strip() != "!"]
        text = rng.choice(("", "\ufeff")) + rng.choice(("\n", "\r\n")).join(lines) + "\n"
        for name in (".gitignore", ".peernodeignore"):
            (root / prefix / name).write_bytes(text.encode())
    paths = {}
    for name in dict.fromkeys((*rng.sample(NAMES[:5], 3), *rng.sample(NAMES, 3))):
        path, is_directory = prefix + name, prefix.count("/") < 3 and rng.random() < 0.4
        paths[path.encode()] = is_directory
        if is_directory:
            (root / path).mkdir()
            paths |= make_tree(rng, root, path + "/")
        else:
            (root / path).touch()
    return paths


def compare_with_git(seeds: range, directory: Path) -> tuple[int, int]:
    """Assert that git ignores the same paths in generated trees. Return the total and ignored path counts."""
    env = {"PATH": os.environ["PATH"], "HOME": str(directory), "GIT_CONFIG_NOSYSTEM": "1"}
    subprocess.run(["git", "init", "-q", "--template="], cwd=directory, env=env, check=True)
    ours = {}
    for seed in seeds:
        (root := directory / str(seed)).mkdir()
        paths, ignoring = make_tree(Random(seed), root), IgnoreRules(root)
        ours |= {
            b"%d/%b" % (seed, path): ignoring.is_ignored(path, is_directory)
            for path, is_directory in paths.items()
        }
    command = ["git", "check-ignore", "--no-index", "-z", "--stdin"]
    done = subprocess.run(
        command, input=b"\0".join(ours), cwd=directory, env=env, capture_output=True, check=True
    )
    ignored = set(done.stdout.split(b"\0")[:-1])
    assert not (differing := [path for path in ours if ours[path] != (path in ignored)]), differing[:10]
    return len(ours), len(ignored)


@pytest.mark.slow
def test_generated_trees_agree_with_git(tmp_path):
    """peernode and git ignore the same paths in random trees, and both outcomes occur frequently."""
    require_program("git", "git")
    paths, ignored = compare_with_git(range(100), tmp_path)
    assert paths / 10 < ignored < paths * 9 / 10


def ignored_among(root: Path, content: bytes, *paths: str) -> list[str]:
    (root / ".peernodeignore").write_bytes(content)
    ignoring = IgnoreRules(root)
    return [it for it in paths if ignoring.is_ignored(it.rstrip("/").encode(), it.endswith("/"))]


def test_negated_directory_does_not_reinclude_ignored_children(tmp_path):
    """Re-including a directory with `!` leaves ignored paths inside it ignored.

    Version 0.2 replicated the private key in this example.
    """
    paths = "sites/a.conf", "sites/local/key.pem", "other"
    assert ignored_among(tmp_path, b"local\n/*\n!/sites\n", *paths) == ["sites/local/key.pem", "other"]


def test_an_allow_list_keeps_subdirectories(tmp_path):
    """An allow list includes subdirectories, ignore files, and the conflict files of allowed files."""
    paths = "d/", "d/e/a.conf", "d/a.conf.conflict-b", ".peernodeignore", "d/.peernodeignore", "d/key.pem"
    assert ignored_among(tmp_path, b"*\n!*/\n!*.conf\n", *paths) == ["d/key.pem"]


@pytest.mark.parametrize("path", [".peernodeignore", "d/.peernodeignore"])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be", "cp1252"])
def test_ignore_file_in_another_encoding_is_fatal(tmp_path, path, encoding):
    """Neither at the start nor after a change is a path judged by patterns that could not be read."""
    (tmp_path / "d").mkdir()
    (tmp_path / path).write_text("clé.pem\n", "utf-8")
    running = IgnoreRules(tmp_path)
    assert running.is_ignored("d/clé.pem".encode(), False)
    (tmp_path / path).write_text("clé.pem\n", encoding)
    for use in (lambda: running.refresh([]), lambda: IgnoreRules(tmp_path).is_ignored(b"d/a", False)):
        with pytest.raises(PeernodeError, match=f"{path} is not valid UTF-8; save it as UTF-8") as refused:
            use()
        assert (refused.value.code, refused.value.retryable) == ("invalid", False)


def test_ignore_file_is_read_as_editors_save_it(tmp_path):
    """The ignore file may have a byte order mark, any line ending, and trailing spaces."""
    for mark in ("", "\ufeff"):
        for newline in ("\n", "\r\n", "\r"):
            content = (mark + newline.join(("*.pem  ", "", "# b", "clé/", "last"))).encode()
            assert ignored_among(tmp_path, content, "a.pem", "# b", "clé/", "last") == [
                "a.pem",
                "clé/",
                "last",
            ]


def test_many_wildcards_do_not_backtrack(tmp_path):
    """Patterns with many wildcards are matched quickly. A naive regular expression would time out."""
    content = b"*a" * 20 + b"*b\n" + b"**/a/" * 20 + b"b\n"
    assert ignored_among(tmp_path, content, "a" * 250, "a/" * 100 + "c", "a/" * 100 + "b") == [
        "a/" * 100 + "b"
    ]


def test_invalid_line_fails_at_startup_and_is_skipped_on_reload(tmp_path):
    """An invalid pattern is an error at startup. On reload, the file's other patterns still apply.

    A pattern that was added together with the invalid one may protect a secret.
    """
    ignoring = IgnoreRules(tmp_path)
    (tmp_path / ".peernodeignore").write_text("cache\\\n*.pem\n")
    assert ignoring.refresh([]) and ignoring.is_ignored(b"key.pem", False)
    assert "line 1 of .peernodeignore" in ignoring.problem
    with pytest.raises(PeernodeError, match="ends with a backslash"):
        IgnoreRules(tmp_path)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        print(
            "{} paths agree, {} are ignored".format(
                *compare_with_git(range(int(sys.argv[1])), Path(temporary))
            )
        )
