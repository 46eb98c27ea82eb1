"""What `status` and `health` say about the member that decides conditions."""

from collections.abc import Iterator

from peernode.protocol.config import ConditionMode
from peernode.protocol.features.claims.wording import short_list

from ...api.api import Api
from ...api.findings import problem, warning
from ...features.conditional_params import mode_of
from ...responses import ConditionsStatus, NodeFinding


def conditions_status(api: Api) -> ConditionsStatus:
    node, conditions = api.node, api.node.conditions
    view = None if conditions.is_bypassed else conditions.views.current
    is_own = conditions.is_bypassed and conditions.election.is_founder
    return {
        "mode": node.config.conditions.value,
        "keyspace_modes": {name: mode.value for name, mode in node.config.keyspace_conditions.items()},
        "decider": node.config.name if is_own else node.label_of(view.decider.node) if view else None,
        "backup": node.label_of(view.backup.node) if view and view.backup else None,
    }


def check_upgrade(api: Api) -> Iterator[NodeFinding]:
    """Warn that each node decides alone while members run 1.0. That version does too, so `health` omits this."""
    conditions = api.node.conditions
    if conditions.is_used and (outdated := conditions.candidates.outdated_members()):
        names = short_list(sorted(map(api.node.label_of, outdated)))
        text = f"two clients can both win a condition until these members are upgraded: {names}"
        yield warning("conditions", "upgrade", text, "upgrade them, or forget them", is_public=True)


def check_conditions(api: Api) -> Iterator[NodeFinding]:
    """Report what keeps conditions from being decided once, if a client has sent one since this node started."""
    node = api.node
    conditions = api.node.conditions
    now_s = api.now().mono_s
    if not conditions.is_used:
        return
    for keyspace, (cause, remedy) in conditions.diagnose_shards(now_s).items():
        if mode_of(api, keyspace) is ConditionMode.STRICT:
            yield problem("conditions", keyspace, cause, remedy)
    if conditions.is_missing(now_s):
        cause, remedy = conditions.diagnose(now_s)
        is_strict = node.config.conditions is ConditionMode.STRICT
        effect = (
            "refuses conditional requests"
            if is_strict
            else "decides its own conditions, so two clients can both win"
        )
        yield problem("conditions", node.config.name, f"this node {effect}: {cause}", remedy, is_public=True)
