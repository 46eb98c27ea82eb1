"""Numbers and libraries in scripts behave as in Redis 7.4, the version that a node reports.

To check the recorded replies against such a server, put its redis-server first on the PATH and run
`python -m tests.e2e.redis.test_lua_libraries`. It prints the replies that differ.
"""

import tempfile
from pathlib import Path

import pytest

from .lua_cases import CASES, evaluated
from .resp import RespClient
from .servers import real_redis


@pytest.mark.fast
def test_scripts_get_the_results_of_redis(redis: RespClient) -> None:
    """Number formatting and the Lua libraries struct, bit, cmsgpack, cjson and redis behave as in Redis."""
    assert {terms: evaluated(redis, terms) for terms in CASES} == CASES


@pytest.mark.fast
def test_settings_of_cjson_end_with_their_script(redis: RespClient) -> None:
    """The cjson settings that one script changes do not affect later scripts."""
    assert evaluated(redis, "cjson.encode_number_precision(2), cjson.encode(1.25e-1)") == "2 0.12"
    assert evaluated(redis, "cjson.encode(0.125)") == "0.125"


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as directory,
        real_redis(Path(directory)) as port,
        RespClient(port) as real,
    ):
        print({terms: found for terms, text in CASES.items() if (found := evaluated(real, terms)) != text})
