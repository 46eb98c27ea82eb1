"""The recorded offer of each release since 1.0."""

import json
from pathlib import Path

from . import COMMITS, OLDEST_PEER

SNAPSHOTS = {
    it: json.loads(Path(__file__).with_name(f"offer-{it}.json").read_text())
    for it in COMMITS[COMMITS.index(OLDEST_PEER) :]
}
