"""A node computes the same scores as a real Redis, also with infinities, overflows and rounding errors."""

import re
from itertools import permutations, product

import pytest

from .resp import RespClient

OPERANDS = [
    ("ZADD", "one", "inf", "a"),
    ("ZADD", "two", "-inf", "a", 0.1, "b"),
    ("ZADD", "three", "inf", "a", 0.2, "b", 1e308, "c"),
    ("ZADD", "three again", 5, "a", 0.3, "b", 1e308, "c"),
    ("SADD", "set", "a", "b", "c", "d"),
    ("ZADD", "five", -5, "a", 1e16, "b", -1e308, "c", "-inf", "d", 0, "e"),
]
"""Redis combines sets in the order of their sizes."""
SCORES = ("inf", "+Infinity", "-inf", "nan", "-nan", "0", "1", "1e308", "-1e308", "1e309", "5e-324", "1e-400")


@pytest.fixture
def compare(redis: RespClient, real: int):
    """A function that sends requests to both servers, and expects equal replies and equal values of scores."""

    def replies(server: RespClient, requests: list[tuple]) -> list[tuple]:
        answers = server.ask(("HELLO", 3), *requests)[1:]
        by_value = [
            re.sub(rb"(?m)^,(.*)\r", lambda score: b"%r" % (float(score[1]) + 0), it) for it in answers
        ]
        return list(zip(requests, by_value, strict=True))

    def compare(requests: list[tuple]) -> None:
        assert replies(redis, requests) == replies(reference, requests)

    with RespClient(real) as reference:
        yield compare


@pytest.mark.parametrize("command", ["ZUNION", "ZINTER"])
def test_combined_scores_match_redis(compare, command: str) -> None:
    """The order of the keys and an infinite score with the weight 0 affect each aggregate as they do in Redis."""
    compare(OPERANDS)
    names = [request[1] for request in OPERANDS]
    for keys in (*product([*names, "missing"], repeat=2), *permutations(names, 3)):
        requests = []
        for weights, aggregate in product(((1, 1, 1), (1, 0, -2), (0, "inf", 1)), ("SUM", "MIN", "MAX")):
            arguments = (len(keys), *keys, "WEIGHTS", *weights[: len(keys)], "AGGREGATE", aggregate)
            requests.append((command, *arguments, "WITHSCORES"))
        compare(
            [*requests, (f"{command}STORE", "sum", len(keys), *keys), ("ZRANGE", "sum", 0, -1, "WITHSCORES")]
        )


def test_extreme_scores_match_redis(compare) -> None:
    """Scores, increments, weights and bounds at the limits of a float are accepted or refused as in Redis."""
    for first, second in product(SCORES, repeat=2):
        compare(
            [
                ("DEL", "z"),
                ("ZADD", "z", first, "a", first, "b", first, "c"),
                ("ZINCRBY", "z", second, "a"),
                ("ZADD", "z", "INCR", second, "b"),
                ("ZADD", "z", "GT", "INCR", second, "c"),
                ("ZUNION", 1, "z", "WEIGHTS", second, "WITHSCORES"),
                ("ZDIFF", 2, "z", "missing", "WITHSCORES"),
                ("ZCOUNT", "z", first, f"({second}"),
            ]
        )
