"""One node of a PySyncObj cluster, for comparison: `python -m tests.bench.syncobj DIR ME OTHER OTHER`.

It uses the default settings with an on-disk journal. For each line `COUNT` on stdin it performs that many writes,
each waiting for a majority, and prints the elapsed seconds.
"""

import sys
import time

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.batteries import ReplDict

from ..waiting import wait_until

TIMEOUT_S = 30.0


def main() -> None:
    directory, me, *others = sys.argv[1:]
    shared = ReplDict()
    conf = SyncObjConf(journalFile=f"{directory}/journal", flushJournal=True)
    node = SyncObj(me, others, conf=conf, consumers=[shared])
    wait_until(node.isReady, TIMEOUT_S, "a leader")
    print("ready", flush=True)
    number = 0
    for line in sys.stdin:
        began_s = time.perf_counter()
        for _ in range(int(line)):
            number += 1
            shared.set(f"{me}/{number}", "x" * 100, sync=True, timeout=TIMEOUT_S)
        print(time.perf_counter() - began_s, flush=True)


if __name__ == "__main__":
    main()
