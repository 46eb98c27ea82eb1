"""A site in one file, with the settings of the manual. Usage: shop.py serve, or a command of `manage.py`."""

import os
import re
import signal
import sys
from pathlib import Path
from wsgiref.simple_server import make_server

import django
from django.conf import settings

MANUAL = Path(__file__).parents[3] / "docs/guide/django.md"
SETTINGS = {
    "SECRET_KEY": "test",
    "ALLOWED_HOSTS": ["*"],
    "ROOT_URLCONF": "shop",
    "INSTALLED_APPS": [],
    "MIDDLEWARE": ["shop.killing", "django.contrib.sessions.middleware.SessionMiddleware"],
}
if not settings.configured:
    if redis := os.environ.get("REDIS_URL"):
        backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": redis}
        SETTINGS |= {
            "CACHES": {"default": backend},
            "SESSION_ENGINE": "django.contrib.sessions.backends.cache",
        }
    else:
        exec(re.search(r"```python\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1], {}, SETTINGS)
    settings.configure(**SETTINGS)
    django.setup()

from django.core.cache import cache  # noqa: E402
from django.core.management import execute_from_command_line  # noqa: E402
from django.core.wsgi import get_wsgi_application  # noqa: E402
from django.http import HttpResponse  # noqa: E402
from django.tasks import task  # noqa: E402
from django.urls import path  # noqa: E402
from django.views.decorators.cache import cache_page  # noqa: E402


def killing(get_response):
    """A middleware that kills the process in `?kill=PID` once the session is saved."""

    def respond(request):
        response = get_response(request)
        if pid := int(request.GET.get("kill", 0)):
            os.kill(pid, signal.SIGKILL)
        return response

    return respond


def log_in(request, name):
    request.session.cycle_key()
    request.session["user"] = name
    request.session["cart"] = os.urandom(int(request.GET.get("cart", 0)))
    return HttpResponse(name)


def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(request.session.get("user", "anonymous"))


def log_out(request):
    request.session.flush()
    return HttpResponse()


@cache_page(600)
def page(request, size):
    filler = os.urandom(size) if "random" in request.GET else bytes(size)
    return HttpResponse(os.urandom(8) + filler)


def count(request, name):
    cache.add(name, 0, 600)
    return HttpResponse(cache.incr(name))


@task(takes_context=True)
async def record(context, name):
    if context.attempt == 1:
        raise ValueError("the first try fails")
    print(name, context.attempt)


urlpatterns = [
    path("login/<name>", log_in),
    path("logout", log_out),
    path("visit", visit),
    path("user", lambda request: HttpResponse(request.session.get("user", "anonymous"))),
    path("page/<int:size>", page),
    path("count/<name>", count),
    path("enqueue/<name>", lambda request, name: HttpResponse(record.enqueue(name).id)),
]

if __name__ == "__main__" and sys.argv[1] == "serve":
    server = make_server("127.0.0.1", 0, get_wsgi_application())
    print(server.server_port, flush=True)
    server.serve_forever()
elif __name__ == "__main__":
    execute_from_command_line()
