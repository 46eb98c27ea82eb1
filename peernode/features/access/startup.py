"""Starts the listeners of access control."""

from ...api.api import Api
from .replication import answer_confirmation_requests
from .user_views import log_changes


def start(api: Api) -> None:
    answer_confirmation_requests(api)
    log_changes(api)
