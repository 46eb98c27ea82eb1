"""An application may close all descriptors, as python-daemon does. The client then leaves their numbers alone."""

import pytest

from ..harness.daemons import Daemons
from .background_forms import output_of

PROGRAM = """
import ctypes, gc, glob, socket
mirror, presence = node.follow("config/"), node.register("worker")
watch, unused = node.watch("other/"), node.watch("other/")
node.put("config/color", "old")
if FORKS and os.fork():
    sys.exit(os.wait()[1] != 0)
while not (mirror.is_current and mirror):
    time.sleep(0.01)

def are_others_waiting():
    try:
        states = [open(it).read().rpartition(")")[2].split()[0] for it in glob.glob("/proc/self/task/*/stat")]
    except FileNotFoundError, ProcessLookupError:
        return False  # A thread has just ended.
    places = {frame.f_code.co_name for frame in sys._current_frames().values()}
    return len(states) - states.count("S") == 1 and places <= WAITS

# No library can help a thread that is between its check of a descriptor and its system call.
WAITS = {"are_others_waiting", "_wait", "<lambda>", "get_events", "_work"}
close_from = ctypes.PyDLL(None).closefrom  # It keeps the GIL.
sys.setswitchinterval(60)
while not are_others_waiting():
    time.sleep(0.01)
close_from(3)
pairs = [socket.socketpair() for _ in range(40)]
sys.setswitchinterval(0.005)
ends = [end for pair in pairs for end in pair]
for end in ends:
    end.send(b"mine")

def check():
    for end in ends:
        assert end.recv(100, socket.MSG_PEEK | socket.MSG_DONTWAIT) == b"mine"
        end.send(b"")

if not os.fork():
    check()
    os._exit(0)
assert os.wait()[1] == 0
node.put("config/color", "new")
while mirror.get("config/color") != b"new" or not node.get("worker"):
    time.sleep(0.01)
for resource in (watch, presence, mirror, node):
    resource.close()
del unused, watch, presence, mirror, node
gc.collect()
check()
print("intact")
"""


@pytest.mark.parametrize("forks", [False, True], ids=["in place", "after a fork"])
@pytest.mark.parametrize("form", ["blocking", "cluster", "ticket"])
def test_client_spares_reused_descriptors(daemons: Daemons, form: str, forks: bool) -> None:
    """No call, thread, fork, `close` or garbage collection touches the new sockets, and the client recovers."""
    assert output_of(daemons, form, f"FORKS = {forks}{PROGRAM}") == "intact\n"
