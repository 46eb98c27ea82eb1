"""Every claim of columns.py and bridge_columns.py under every fault of rows.py and hub_rows.py, through each member.
A leaf has the claims of leaf_columns.py, and the faults of leaf_rows.py, till_rows.py and wrong_hub_rows.py.
Both also have faults in age_rows.py.

By default, a sample of the faults runs. These commands run all of them, and one:

    bin/test --long faults
    bin/test 'tests/e2e/claims/test_table.py::test_claims[power_cut]'
"""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import pytest

from . import age_rows, hub_rows, till_rows, wrong_hub_rows  # noqa: F401 (they add the faults)
from .bridge_columns import BRIDGE_CLAIMS
from .bridged_testbed import BridgedTestbed
from .columns import CLAIMS, Claim
from .leaf_columns import LEAF_CLAIMS, LIST_CLAIM
from .leaf_rows import LEAF_FAULTS
from .leaf_testbed import LEAF, LeafTestbed
from .rows import FAULTS
from .testbed import Testbed, await_none, open_testbed
from .truth import Truth

Judge = Callable[[Claim, Testbed, str], None]


@pytest.mark.timeout(600)
@pytest.mark.long(except_for=["power_cut", "old_copy", "previous_release"])
@pytest.mark.parametrize("fault", FAULTS)
def test_claims(bed: Testbed, fault: str) -> None:
    """No claim is false during the fault, and every claim is made after it."""
    for moment in FAULTS[fault](bed):
        names = sorted(bed.truth.running - bed.unasked)
        ask(bed, moment, check, ("active", "passive"), names)
        ask(bed, moment, check, ("passive",), names)
        for name in names:
            ask(bed, moment, check, ("final",), [name])

    truth = end_fault(bed)
    ask(bed, "the fault has ended", await_claim, ("active", "passive"), sorted(truth.members))
    for name in (min(truth.members - truth.replicas), min(truth.replicas)):
        ask(bed, "the fault has ended", await_claim, ("final",), [name])


@pytest.mark.timeout(600)
@pytest.mark.long(except_for=["lost_directory"])
@pytest.mark.parametrize("fault", FAULTS)
def test_bridge_claims(tmp_path: Path, fault: str) -> None:
    """No claim of a bridge is false during the fault, and after it all copies are complete and are called equal."""
    with open_testbed(tmp_path, BridgedTestbed) as bed:
        for moment in FAULTS[fault](bed):
            bed.add_items()
            ask(
                bed,
                moment,
                check,
                ("active", "passive"),
                sorted(bed.truth.running - bed.unasked),
                BRIDGE_CLAIMS,
            )
        names = sorted(end_fault(bed).members)
        ask(bed, "the fault has ended", await_claim, ("passive",), names, BRIDGE_CLAIMS)
        bed.add_items()  # until the next change, INCOMING can count changes that a table has received
        ask(bed, "writes go on", await_claim, ("passive",), names, BRIDGE_CLAIMS)
        ask(bed, "writes go on", await_claim, ("active",), names, BRIDGE_CLAIMS)


@pytest.mark.timeout(300)
@pytest.mark.long(except_for=["restored_hub"])
@pytest.mark.parametrize("fault", LEAF_FAULTS)
def test_leaf_claims(tmp_path: Path, fault: str) -> None:
    """No claim of a leaf is false during the fault. After it every claim is made, and each write has arrived once."""
    with open_testbed(tmp_path, LeafTestbed) as bed:
        for moment in LEAF_FAULTS[fault](bed):
            claims = LEAF_CLAIMS if LEAF in bed.truth.running else LIST_CLAIM
            ask(bed, moment, check, ("active", "passive", "final"), [LEAF], claims)
        end_fault(bed)
        bed.has_refused_writes = False
        bed.settle()
        ask(bed, "the fault has ended", await_claim, ("active", "passive"), [LEAF], LEAF_CLAIMS)
        ask(bed, "the fault has ended", await_claim, ("final",), [LEAF], LEAF_CLAIMS)


def end_fault(bed: Testbed) -> Truth:
    """Forget the fault, of which nothing may remain but the writes, and the NAT of sites."""
    truth = bed.truth
    assert not truth.down and not truth.cuts, "the fault has not ended"
    bed.truth = Truth(
        truth.members, truth.replicas, batches=truth.batches, hub=truth.hub, outsider=truth.outsider
    )
    bed.truth.spread()
    return truth


def check(claim: Claim, bed: Testbed, name: str) -> None:
    claim.check(bed, name)


def await_claim(claim: Claim, bed: Testbed, name: str) -> None:
    await_none(lambda: claim.obstacle(bed, name), "the claim")


def ask(
    bed: Testbed,
    moment: str,
    judge: Judge,
    kinds: Iterable[str],
    names: list[str],
    claims: dict[str, Claim] = CLAIMS,
) -> None:
    """Judge the claims of these kinds on all named members at once, and fail with a line for each wrong cell."""
    cells = list(product((title for title, it in claims.items() if it.kind in kinds), names))
    with ThreadPoolExecutor(len(cells)) as pool:
        results = {(title, name): pool.submit(judge, claims[title], bed, name) for title, name in cells}
    errors = {cell: error for cell, it in results.items() if (error := it.exception())}
    if errors:
        lines = (f"{title} through {name}: {error!r}" for (title, name), error in errors.items())
        raise AssertionError("\n".join([f"when {moment}:", *lines])) from next(iter(errors.values()))
