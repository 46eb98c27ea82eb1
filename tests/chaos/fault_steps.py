"""Maps each kind of chaos fault to the functions that perform its steps."""

from collections.abc import Callable, Mapping

from . import disk_faults
from .fault_injection import FaultInjector
from .plan import Fault

STEPS: Mapping[str, tuple[Callable[[FaultInjector, Fault], str], ...]] = {
    "kill": (FaultInjector.kill, FaultInjector.restart),
    "pause": (FaultInjector.pause, FaultInjector.resume),
    "cut": (FaultInjector.cut, FaultInjector.heal),
    "voters": (FaultInjector.change_voters,),
    "restore": (disk_faults.prepare, disk_faults.copy, disk_faults.restore, disk_faults.rejoin),
    "wipe": (disk_faults.prepare, disk_faults.wipe, disk_faults.rejoin),
    "split": (FaultInjector.cut, FaultInjector.create, FaultInjector.heal),
}
