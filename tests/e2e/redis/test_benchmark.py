"""Tests that an unmodified redis-benchmark runs against a node."""

from tests.bench.redis_benchmark import CASES, OURS, THEIRS, measure


def test_redis_benchmark_runs(port: int, real: int) -> None:
    """Every benchmark case runs against both a node and a real Redis."""
    table = measure({OURS: port, THEIRS: real}, rounds=1, share=0.01)
    assert list(CASES) == list(table.rows)
    assert all({("a second", OURS), ("a second", THEIRS)} == row.values.keys() for row in table.rows.values())
