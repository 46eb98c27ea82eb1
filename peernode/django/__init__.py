"""A cache, sessions, a middleware and a backend for tasks, for Django. docs/guide/django.md has the settings."""

from typing import Any

from .cache import Cache
from .middleware import ReadYourWrites
from .sessions import SessionStore

__all__ = ["Cache", "ReadYourWrites", "SessionStore"]


def __getattr__(name: str) -> Any:
    if name == "TaskBackend":  # before Django 6, it needs the package django-tasks
        from .tasks import TaskBackend

        return TaskBackend
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
