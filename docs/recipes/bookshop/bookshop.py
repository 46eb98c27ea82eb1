"""The site's views and its task. Only flags.py and the settings name peernode."""

from uuid import uuid4

from django.conf import settings
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.tasks import task
from django.urls import path
from django.views.decorators.cache import cache_page
from django.views.decorators.http import require_POST

from flags import flags

ORDERS_AN_HOUR = 10


@require_POST
def log_in(request: HttpRequest, name: str) -> HttpResponse:
    """Stands in for `django.contrib.auth`, which keeps the user in the session too."""
    request.session.cycle_key()
    request.session["user"] = name
    return home(request)


def home(request: HttpRequest) -> HttpResponse:
    return JsonResponse({"user": request.session.get("user"), "sale": flags.get("flags/sale", False)})


@cache_page(600)
def catalog(request: HttpRequest) -> HttpResponse:
    return JsonResponse({"edition": uuid4()})


@require_POST
def order(request: HttpRequest) -> HttpResponse:
    if (user := request.session.get("user")) is None:
        return JsonResponse({}, status=403)
    cache.add(f"orders/{user}", 0, 3600)
    if (number := cache.incr(f"orders/{user}")) > ORDERS_AN_HOUR:
        return JsonResponse({}, status=429)
    send_receipt.enqueue(user, number)
    return JsonResponse({"number": number})


@task
def send_receipt(user: str, number: int) -> None:
    """Can run twice after a failure, and then writes the same file again."""
    (settings.OUTBOX / f"receipt-{user}-{number}").write_text(f"Thank you, {user}.\n")


urlpatterns = [
    path("", home),
    path("login/<slug:name>", log_in),
    path("catalog", catalog),
    path("order", order),
]
