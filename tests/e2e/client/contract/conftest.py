"""The fixtures of the contract: each form of the client, and the clusters that its cases share."""

import pytest

from .forms import FORMS
from .rigs import rig_in


@pytest.fixture(params=FORMS, ids=lambda form: form.name)
def form(request):
    return request.param


@pytest.fixture(scope="module")
def lone(tmp_path_factory):
    with rig_in(tmp_path_factory.mktemp("lone"), "a") as rig:
        yield rig


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with rig_in(tmp_path_factory.mktemp("three"), "abc") as rig:
        yield rig
