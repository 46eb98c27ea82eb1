"""A cache, sessions, a middleware and a backend for tasks, for Django. docs/guide/django.md has the settings."""

from .cache import Cache
from .middleware import ReadYourWrites
from .sessions import SessionStore
from .tasks import TaskBackend

__all__ = ["Cache", "ReadYourWrites", "SessionStore", "TaskBackend"]
