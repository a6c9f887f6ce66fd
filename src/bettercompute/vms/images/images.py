"""The rules for an image's name and URL. The command line applies them before it downloads, and the API again."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote, urlsplit

import bettercompute
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms.images.image_header import refusal_by_name

__all__ = ["URL_CHARACTERS_MAX", "check_name", "check_url", "without_query"]

URL_CHARACTERS_MAX: Final = 2_048
USER_AGENT: Final = f"better-compute/{bettercompute.__version__}"
"""The command line and the hosts both send it, so that a web server which filters by it treats them alike."""

NAME: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")


def check_name(name: str) -> None:
    """Refuse what cannot be an image's name."""
    if not NAME.fullmatch(name):
        raise refuse(
            Reason.BAD_REQUEST,
            f"{shown(name)} cannot name an image: use up to 63 lower-case letters, digits, dots, hyphens and "
            "underscores, beginning with a letter or digit, such as ubuntu-24.04",
        )


def check_url(url: str) -> None:
    """Refuse a URL that no host would download. No refusal repeats the URL, because it may hold a credential."""
    if problem := url_problem(url):
        raise refuse(Reason.BAD_REQUEST, f"the image's URL {problem}")


def check_file_name(url: str, *, may_be_iso: bool = False) -> None:
    """Refuse a URL whose extension shows an unusable file. The API never downloads it, so it checks only that."""
    path = unquote(urlsplit(url).path)
    if not (may_be_iso and path.lower().endswith(".iso")) and (refusal := refusal_by_name(path)):
        raise refuse(Reason.BAD_REQUEST, refusal.message)


def check_source(url: str, *, noun: str) -> None:
    """Refuse a URL that is unfit to be stored with an image, as the place to look for newer builds."""
    if problem := url_problem(url):
        raise refuse(Reason.BAD_REQUEST, f"{noun} {problem}")
    if "#" in url:
        raise refuse(Reason.BAD_REQUEST, f"{noun} has a fragment: leave out the # and what follows it")
    if without_query(url) != url:
        raise refuse(Reason.BAD_REQUEST, f"{noun} has a query, which every viewer would see: use a URL without one")


def url_problem(url: str) -> str:
    """Return what is wrong with a URL, as `CAUSE: FIX` and without the URL. Empty: hosts would download it."""
    if len(url) > URL_CHARACTERS_MAX:
        return f"has {len(url):,} characters, and the limit is {URL_CHARACTERS_MAX:,}: use a shorter one"
    if not (url.isascii() and url.isprintable()) or " " in url:
        return "has a space, a line break or a character that is not ASCII: percent-encode it, such as %20 for a space"
    try:
        parts = urlsplit(url)
        host, port = parts.hostname or "", parts.port
        host.encode("idna")  # raises for an empty or overlong label
    except ValueError:
        return "has an invalid host or port: write https://HOST/PATH"
    if parts.scheme not in ("https", "http") or not host or port == 0:
        return "must be https://HOST/PATH: hosts download the file, so put it on a web server that they can reach"
    if parts.username is not None:
        return "has a user name or password, which hosts do not send: use a signed URL, or a path that nobody can guess"
    return ""


def without_query(url: str) -> str:
    """Return a URL for lists, messages and the audit log. The query of a signed URL is a credential."""
    address, mark, _ = url.partition("#")[0].partition("?")
    return f"{address}?..." if mark else address
