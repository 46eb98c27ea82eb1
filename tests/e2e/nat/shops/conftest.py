"""The fixture of a chain of shops."""

from collections.abc import Iterator

import pytest

from ...harness.nat import Internet
from .chain import Chain, chain_in


@pytest.fixture
def chain(net: Internet, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chain]:
    with chain_in(net, tmp_path_factory.mktemp("shops")) as made:
        yield made
