"""Refuses writes that a web page of another origin has triggered (cross-site request forgery).

A browser sends a form or a simple `fetch` to any address without a preflight, and adds cached Basic credentials. It
also tells where the request comes from, in headers that a page cannot set: Sec-Fetch-Site to HTTPS and loopback
addresses, and Origin with every method but GET and HEAD (https://fetch.spec.whatwg.org/#origin-header). Programs send
neither header, and so need no CSRF token.
"""

from collections.abc import Mapping

from peernode.protocol.errors import RequestError

CROSS_ORIGIN = RequestError(
    "not_allowed",
    "a web page of another origin may not send this request",
    "serve the page and this API through one proxy, which must pass on the Host header or set X-Forwarded-Host",
)


def is_cross_origin(headers: Mapping[str, str]) -> bool:
    """Return whether a browser has sent a request for a page that was not loaded from the same address."""
    if (site := headers.get("sec-fetch-site", "none")) != "none":
        return site != "same-origin"
    if (
        page := headers.get("origin", headers.get("referer"))
    ) is None:  # old browsers send forms without Origin
        return False
    scheme, _, rest = page.lower().partition("://")
    if (default_port := {"http": ":80", "https": ":443"}.get(scheme)) is None:
        return True
    # A page cannot add X-Forwarded-Host without a preflight, which this server never approves.
    hosts = (headers.get("host", ""), *headers.get("x-forwarded-host", "").split(","))
    own = {host.strip().lower().removesuffix(default_port) for host in hosts if host}
    return rest.partition("/")[0].removesuffix(default_port) not in own
