"""Counts the branches of a function, for a rule in test_style.py."""

import ast


def branch_count(function: ast.AST) -> int:
    """Return 1, plus 1 for each condition, loop, `except`, `case`, `and` and `or`, also in nested functions."""
    forks = (ast.If, ast.IfExp, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler, ast.match_case)
    count = 1
    for node in ast.walk(function):
        if isinstance(node, forks):
            count += 1
        elif isinstance(node, ast.comprehension):
            count += 1 + len(node.ifs)
        elif isinstance(node, ast.BoolOp):
            count += len(node.values) - 1
    return count
