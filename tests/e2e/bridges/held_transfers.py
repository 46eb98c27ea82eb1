"""Runs `peernode files` with transfers that a test can stop halfway.

While the gate file exists, a transfer stops after its first chunk and logs `HELD`. Staged files have temporary names,
as they do on a file system without `O_TMPFILE`.
"""

import os
import sys
from pathlib import Path

from peernode.bridges.files.large.transfers import Transfer
from peernode.cli.root import main

from .running import pause_for

HELD = "holding the transfer of"


def prefix_for(gate: Path) -> tuple[str, ...]:
    """Return the words to put before the command line of a bridge."""
    return sys.executable, "-m", __name__, str(gate)


def hold_at(gate: Path) -> None:
    counted = Transfer._counted

    def held(transfer, chunks):
        for number, chunk in enumerate(counted(transfer, chunks)):
            if number == 1 and gate.exists():
                print(f"{HELD} {transfer.path.decode()}", flush=True)
                while gate.exists():
                    pause_for(0.02)
            yield chunk

    Transfer._counted = held


if __name__ == "__main__":
    del os.O_TMPFILE
    hold_at(Path(sys.argv[1]))
    main(sys.argv[sys.argv.index("--node") :])
