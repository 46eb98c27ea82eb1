"""The nightly job, which `peernode queue work` runs with the date on standard input."""

import os
import sys
from pathlib import Path

outbox = Path(os.environ["OUTBOX"])
with (outbox / f"report-{sys.stdin.read()}").open("a") as report:
    print(len([*outbox.glob("receipt-*")]), "receipts", file=report)
