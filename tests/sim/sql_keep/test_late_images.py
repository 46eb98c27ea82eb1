"""A takeover keeps a version that it cannot save yet."""

import pytest

from .simulation import read, simulated

pytestmark = pytest.mark.fast


def test_an_own_version_whose_image_is_missing_is_saved_later():
    """The file is a backup, and the sender's node has yet to fetch the chunks of the later version again."""
    with simulated() as simulation:
        shop = simulation.shop
        shop.write(size=3000)
        backup = shop.backup()
        shop.write(size=3000)
        simulation.end()
        newest, simulation.may_go_back = read(shop.path), True
        shop.replace_database(backup)
        shop.node.chunks_held = {}
        shop.run(may_take_over=True)
        simulation.end()
        assert shop.saved_versions() == [newest]
