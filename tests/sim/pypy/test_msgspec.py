"""Tests that the pure-Python substitute for msgspec encodes and decodes like the real library."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ROOT = HERE.parents[2]


@pytest.mark.long
def test_messages_are_the_same_bytes() -> None:
    """The golden-file tests, which encode and decode messages of all protocol versions, pass with the substitute."""
    tests = [
        f"tests/unit/{name}.py" for name in ("wire/test_golden", "keyspaces/test_keyspaces", "test_node")
    ]
    command = [sys.executable, "-P", "-m", "pytest", "-q", "-p", "no:cacheprovider", *tests]
    environment = {**os.environ, "PYTHONPATH": f"{HERE}{os.pathsep}{ROOT}", "PYTEST_ADDOPTS": ""}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=100)
    assert result.returncode == 0, result.stdout[-3000:]
