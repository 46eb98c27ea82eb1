"""The inputs, effects and outcomes through which the shell has conditional requests decided, and executes them."""

from ...config import ConditionMode
from ...core.effects import Notification
from ...errors import Outcome
from ...inputs import Input
from ...wire.fields import Head
from .messages import Fate


class Decide(Input, frozen=True):
    """Have the decider execute `body`, at most once if it `is_write`.

    Answered by `Decided` or `RequestError`. In the mode `available`, the answer is `DecideHere` instead of a refusal.
    """

    ref: object
    body: bytes
    mode: ConditionMode
    is_write: bool = True


class Decided(Outcome, frozen=True):
    """The decider's response. This node has its writes, the last of which is `written`."""

    body: bytes
    written: Head


class DecideHere(Outcome, frozen=True):
    """Nothing was done, and the caller should execute the request on this node."""


class ExecuteCondition(Notification, frozen=True):
    """Execute `body` within `Conditions.deciding`, if that still allows it, and report `ConditionExecuted`."""

    ticket: int
    body: bytes


class ProposalSettled(Notification, frozen=True):
    """`Conditions.awaits_backup` has become false, so the next requests can be executed."""


class ConditionExecuted(Input, frozen=True):
    """The response to `ExecuteCondition`, once its writes are durable. It has a `body` if its fate is `DECIDED`."""

    ticket: int
    fate: Fate
    body: bytes = b""
