"""CLIENT TRACKING, CACHING, TRACKINGINFO and GETREDIR, which control client-side caching."""

from peernode.protocol.limits import KEY_BYTES_MAX

from ..resp.encoder import OK, SYNTAX_ERROR, CommandError, array, bulk, excerpt, number
from ..resp.numbers import parse_int
from ..session import Command, RedisSession
from ..tracking import TrackingMode

PREFIXES_MAX = 1000
"""The maximum number of BCAST prefixes per client."""


def track(session: RedisSession, arguments: list[bytes]) -> bytes:
    """Handle CLIENT TRACKING ON and CLIENT TRACKING OFF."""
    tracking, old = session.frontend.changes.tracking, session.frontend.changes.tracking.clients.get(session)
    mode = parse_tracking_options(session, arguments[3:])
    if arguments[2].upper() == b"OFF":
        tracking.disable(session)
        return OK
    if arguments[2].upper() != b"ON":
        raise CommandError(SYNTAX_ERROR)
    session.check_sees_changes("client tracking")
    if mode.prefixes and not mode.is_broadcast:
        raise CommandError("ERR PREFIX option requires BCAST mode to be enabled")
    if old is not None and old.is_broadcast != mode.is_broadcast:
        raise CommandError(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling "
            "it with a different mode."
        )
    check_prefixes([], mode.prefixes)
    if mode.is_broadcast and mode.opt:
        raise CommandError("ERR OPTIN and OPTOUT are not compatible with BCAST")
    if old is not None and mode.opt and old.opt and old.opt != mode.opt:
        raise CommandError(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling "
            "it with a different mode."
        )
    old_prefixes = [] if old is None else old.prefixes
    check_prefixes(old_prefixes, mode.prefixes)
    if mode.is_broadcast:
        mode.prefixes = list(dict.fromkeys((*(mode.prefixes or [b""]), *old_prefixes)))
    tracking.enable(session, mode)
    return OK


def parse_tracking_options(session: RedisSession, options: list[bytes]) -> TrackingMode:
    """Parse the options of CLIENT TRACKING. Raises `CommandError` if they are invalid."""
    mode, remaining = TrackingMode(), iter(options)
    for option in remaining:
        word = option.upper()
        if word in (b"REDIRECT", b"PREFIX"):
            value = next(remaining, None)
            if value is None:
                raise CommandError(SYNTAX_ERROR)
            if word == b"PREFIX":
                mode.prefixes.append(value)
                continue
            if mode.redirect:
                raise CommandError("ERR A client can only redirect to a single other client")
            mode.redirect = parse_int(value)
            if (target := session.sessions.get(mode.redirect)) is None or target.user != session.user:
                raise CommandError("ERR The client ID you want redirect to does not exist")
        elif word == b"BCAST":
            mode.is_broadcast = True
        elif word == b"NOLOOP":
            mode.is_noloop = True
        elif word in (b"OPTIN", b"OPTOUT"):
            if mode.opt and mode.opt != word:
                raise CommandError("ERR You can't specify both OPTIN mode and OPTOUT mode")
            mode.opt = word
        else:
            raise CommandError(SYNTAX_ERROR)
    return mode


def check_prefixes(old: list[bytes], new: list[bytes]) -> None:
    """Raise `CommandError` if a client's BCAST prefixes are too many, too long or overlapping.

    Two prefixes overlap if one key could match both.
    """
    if len(old) + len(new) > PREFIXES_MAX:
        raise CommandError(f"ERR a client can track at most {PREFIXES_MAX} prefixes")
    if any(len(prefix) > KEY_BYTES_MAX for prefix in new):
        raise CommandError(f"ERR a prefix can have at most {KEY_BYTES_MAX} bytes, like a key")
    for index, candidate in enumerate(new, 1):
        for description, others in (("an existing", old), ("another provided", new[index:])):
            for other in others:
                if candidate.startswith(other) or other.startswith(candidate):
                    raise CommandError(
                        f"ERR Prefix '{excerpt(candidate)}' overlaps with {description} prefix '{excerpt(other)}'. "
                        "Prefixes for a single client must not overlap."
                    )


def caching(session: RedisSession, arguments: list[bytes]) -> bytes:
    mode = session.frontend.changes.tracking.clients.get(session)
    word = arguments[2].upper()
    if mode is None:
        raise CommandError(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode "
            "enabled"
        )
    if word not in (b"YES", b"NO"):
        raise CommandError(SYNTAX_ERROR)
    required_mode = b"OPTIN" if word == b"YES" else b"OPTOUT"
    if mode.opt != required_mode:
        raise CommandError(
            f"ERR CLIENT CACHING {word.decode()} is only valid when tracking is "
            f"enabled in {required_mode.decode()} mode."
        )
    mode.caches_next = word == b"YES"
    return OK


def trackinginfo(session: RedisSession, _: list[bytes]) -> bytes:
    mode = session.frontend.changes.tracking.clients.get(session)
    flags = ["off"]
    if mode is not None:
        caching_flag = {True: "caching-yes", False: "caching-no", None: ""}[mode.caches_next]
        flags = ["on", "bcast" if mode.is_broadcast else "", mode.opt.decode().lower(), caching_flag]
        flags += ["noloop" if mode.is_noloop else "", "broken_redirect" if mode.is_redirect_broken else ""]
    payload = array([bulk(flag.encode()) for flag in flags if flag])
    prefixes = sorted(mode.prefixes) if mode is not None else []
    return session.encode_map(
        {
            bulk(b"flags"): payload if session.protocol == 2 else b"~" + payload[1:],
            bulk(b"redirect"): number(-1 if mode is None else mode.redirect),
            bulk(b"prefixes"): array(list(map(bulk, prefixes))),
        }
    )


def getredir(session: RedisSession, _: list[bytes]) -> bytes:
    mode = session.frontend.changes.tracking.clients.get(session)
    return number(-1 if mode is None else mode.redirect)


CLIENT_SUBCOMMANDS = (
    Command("client|tracking", -3, track),
    Command("client|caching", 3, caching),
    Command("client|trackinginfo", 2, trackinginfo),
    Command("client|getredir", 2, getredir),
)
