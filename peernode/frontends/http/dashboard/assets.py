"""The dashboard's static files."""

from functools import cache
from importlib.resources import files

from peernode.protocol.errors import RequestError

from ....api.api import Api
from ..messages import HttpError, HttpRequest, HttpResponse

HTML, CSS, SCRIPT = (f"text/{kind}; charset=utf-8" for kind in ("html", "css", "javascript"))
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
)
"""The dashboard's Content-Security-Policy.

Trusted Types keep text from becoming markup, even if the page has a bug.
"""
MODULES = tuple(
    f"{name}.js"
    for name in (
        "api",
        "bridges",
        "clients",
        "cluster",
        "conflicts",
        "controls",
        "differences",
        "dom",
        "editor",
        "events",
        "format",
        "history",
        "json",
        "keys",
        "leaves",
        "members",
        "sections",
        "undo",
    )
)


async def page(api: Api, request: HttpRequest) -> HttpResponse:
    """Return the dashboard's HTML page."""
    return HttpResponse(
        read_asset("index.html"), HTML, headers={"content-security-policy": CONTENT_SECURITY_POLICY}
    )


async def style(api: Api, request: HttpRequest) -> HttpResponse:
    """Return the dashboard's style sheet."""
    return HttpResponse(read_asset("page.css"), CSS)


async def script(api: Api, request: HttpRequest) -> HttpResponse:
    """Return the dashboard's JavaScript."""
    return HttpResponse(read_asset("page.js"), SCRIPT)


async def script_module(api: Api, request: HttpRequest) -> HttpResponse:
    """Return a module that the dashboard's JavaScript imports."""
    if (name := request.key.decode(errors="replace")) not in MODULES:
        raise HttpError(RequestError("not_found", "the dashboard has no such module", "reload the page"))
    return HttpResponse(read_asset(f"modules/{name}"), SCRIPT)


@cache
def read_asset(name: str) -> bytes:
    try:
        return files("peernode.frontends.http").joinpath("page", name).read_bytes()
    except OSError as error:  # too many open files, or an upgrade is in progress
        raise HttpError(
            RequestError("unavailable", f"cannot read {name}: {error.strerror}", retryable=True)
        ) from None
