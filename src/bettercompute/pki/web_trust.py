"""Which certificates of other people's servers are accepted: those that curl accepts with the same CAs."""

from __future__ import annotations

import ssl


def as_lenient_as_curl(context: ssl.SSLContext) -> ssl.SSLContext:
    """Change the context of a client, and return it."""
    # Python 3.13 refuses certificates that lack a key identifier, as those of companies' own CAs often do. Older
    # versions refuse an issuing CA without its root. curl accepts both.
    context.verify_flags = (context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
    return context
