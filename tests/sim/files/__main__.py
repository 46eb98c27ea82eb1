"""python -m tests.sim.files: run random schedules of the `files` simulator. The same seed gives the same run."""

import argparse
import sys
import tempfile
from pathlib import Path

from . import absences, rows, simulation


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="the number of schedules")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--absences", action="store_true", help="purge deletes, and break syncs")
    parser.add_argument("--rows", action="store_true", help="the same for the rows of `sql sync`")
    options, failed = parser.parse_args(), 0
    play = rows.play if options.rows else absences.play if options.absences else simulation.play
    for seed in range(options.first, options.first + options.seeds):
        with tempfile.TemporaryDirectory(prefix="files-") as home:
            try:
                play(Path(home), seed)
            except AssertionError as failure:
                failed += 1
                print(f"seed {seed}: {failure}", flush=True)
    print(f"{options.seeds} schedules, {failed} failed")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
