"""The recorded offer of each release."""

from __future__ import annotations

import json
from pathlib import Path

from . import COMMITS

SNAPSHOTS = {it: json.loads(Path(__file__).with_name(f"offer-{it}.json").read_text()) for it in COMMITS}
