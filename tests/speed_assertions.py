"""Finds assertions that fail on a slow machine, for a rule in test_style.py.

The search is syntactic. It follows a clock reading through assignments within one file, and it cannot see a hidden
dependence on speed such as a short TTL.
"""

import ast
import re
from collections.abc import Iterator, Sequence

CLOCK = re.compile(r"time\.(monotonic|perf_counter|time)(_ns)?|boot_time_s|now_m?s")
"""Functions that read a real clock."""

DURATION = re.compile(r".*\b(took|elapsed)(_m?s)?\W*")
"""Names and keys that hold a duration which was measured elsewhere."""


def speed_assertions(nodes: Sequence[ast.AST]) -> Iterator[ast.Compare]:
    """Find the comparisons in `assert` and `check(...)` that put a constant upper bound on measured real time."""
    assigned = [
        (ast.unparse(target), node.value)
        for node in nodes
        if isinstance(node, ast.Assign)
        for target in node.targets
    ]

    def unscaled(node: ast.expr) -> ast.expr:
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult | ast.Div | ast.FloorDiv):
            return unscaled(node.right if isinstance(node.left, ast.Constant) else node.left)
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("round", "int"):
            return unscaled(node.args[0])
        return node

    def reads_clock(node: ast.expr) -> bool:
        node = unscaled(node)
        return isinstance(node, ast.Call) and bool(CLOCK.fullmatch(ast.unparse(node.func)))

    instants = {name for name, value in assigned if reads_clock(value)}

    def is_duration(node: ast.expr) -> bool:
        node = unscaled(node)
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Sub):
            return reads_clock(node.left) or ast.unparse(node.right) in instants
        return bool(DURATION.fullmatch(ast.unparse(node)))

    durations = {name for name, value in assigned if is_duration(value)}

    def is_bounded(smaller: ast.expr, larger: ast.expr) -> bool:
        is_constant = all(it.id.isupper() for it in ast.walk(larger) if isinstance(it, ast.Name))
        return is_constant and (is_duration(smaller) or ast.unparse(unscaled(smaller)) in durations)

    claims = [node.test for node in nodes if isinstance(node, ast.Assert)]
    claims += [it for it in nodes if isinstance(it, ast.Call) and ast.unparse(it.func) == "check"]
    for node in (it for claim in claims for it in ast.walk(claim) if isinstance(it, ast.Compare)):
        for left, op, right in zip([node.left, *node.comparators], node.ops, node.comparators, strict=False):
            sides = (right, left) if isinstance(op, ast.Gt | ast.GtE) else (left, right)
            if isinstance(op, ast.Lt | ast.LtE | ast.Gt | ast.GtE) and is_bounded(*sides):
                yield node
