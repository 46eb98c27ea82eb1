"""Upgrades a chain that version 0.5 has set up, and then follows the page that moves it over."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from ....release import PROTOCOL_8
from ....waiting import wait_until
from ...docs.machines import write_program
from ...harness.nat import Internet
from ...harness.old_releases import NoHistory, code_of, skip
from .chain import PAGE, Box, Chain, Recipe, chain_in, query, text_of
from .health_checks import SENDING, await_health


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_chain_of_0_5_works_before_and_after_its_move(
    net: Internet, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Sales and private files flow at each stage, and the copy keeps its history."""
    try:
        old = Path(code_of(PROTOCOL_8, tmp_path_factory.mktemp("old")))
    except NoHistory as missing:
        skip(missing)
    with chain_in(net, tmp_path_factory.mktemp("shops"), is_set_up=False) as chain:
        server, shop = chain.server, chain.new_shop("shop17", sales=10)
        current, recipe = chain.recipe, Recipe(old / "docs/recipes/shops/README.md")
        for box in (server, shop):
            install(box, old)
        ticket = server.run(*recipe.commands("Set"), *recipe.commands("7"), *recipe.commands("1")).strip()
        shop.run(*recipe.commands("1", 1), replacing={"TICKET": ticket})
        exchange(chain, shop, "on 0.5")
        assert "0.5.0" in chain.await_listing(shop, "current")
        for box in (server, shop):
            install(box, PAGE.parents[3])
            box.run("systemctl restart 'peernode*'")
            exchange(chain, shop, f"after the upgrade of {box.name}")
        moment, sales = server.run("date +%s.%N").strip(), query(shop.till, "SELECT * FROM sale")
        wait_until(lambda: int(server.run("date +%s")) > float(moment) + 2)

        move = Recipe(PAGE.with_name("from-0.5.md"))
        server.run(*move.commands("Server"), *move.commands("Shops"))
        exchange(chain, shop, "after the move")
        chain.await_listing(shop, "current", SENDING, "files /srv/private: equal")
        chain.await_total(shop.total())
        assert (len(server.services()), len(shop.services())) == (4, 5)
        server.run(
            f"peernode sql recover /srv/tills/shop17.db --before @{int(float(moment)) + 2} --to before.db"
        )
        assert query(server.root / "before.db", "SELECT * FROM sale") == sales
        await_health(server)
        await_health(shop)
        server.run(*current.commands("10"))
        await_health(server)


def install(box: Box, code: Path) -> None:
    """Make a box use this code, also in the units that it has installed, which name the interpreter."""
    python = box.root / "bin/python"
    start = (
        f"import runpy, sys; sys.executable = '{python}'; runpy.run_module('peernode', run_name='__main__')"
    )
    write_program(
        python, f'#!/bin/sh\nshift 3\nPYTHONPATH={code} exec {sys.executable} -P -c "{start}" "$@"\n'
    )
    write_program(box.root / "bin/peernode", f'#!/bin/sh\nexec {python} -P -m peernode "$@"\n')


def exchange(chain: Chain, shop: Box, text: str) -> None:
    shop.sell(1)
    chain.server.run(f"mkdir -p /srv/private/shop17; printf '{text}' >/srv/private/shop17/till.conf")
    chain.await_sales(shop)
    wait_until(lambda: text_of(shop.srv / "private/till.conf") == text, what=text)
