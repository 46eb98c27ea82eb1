"""Runs a test of a sender on a member and on a leaf."""

import pytest

from .simulation import Simulation

on_member_and_leaf = pytest.mark.usefixtures("place")


@pytest.fixture(params=["member", pytest.param("leaf", marks=pytest.mark.long)])
def place(request, monkeypatch):
    monkeypatch.setattr(Simulation, "has_leaves", request.param == "leaf")
