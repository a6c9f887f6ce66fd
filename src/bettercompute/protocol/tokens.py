"""Recognise join tokens, API tokens and console session tokens, and clean up pasted ones."""

from __future__ import annotations

import re
from typing import Final

API_TOKEN: Final = "bct1_"  # noqa: S105 - a prefix, not a secret
JOIN_TOKEN: Final = "bcj1_"  # noqa: S105 - as above
SESSION: Final = "bcs1_"
SIGN_IN_LINK: Final = "bcl1_"

NOT_FOR_JOINING: Final = (
    f"this is an API token, and a machine joins with a token that begins with {JOIN_TOKEN}: create one with "
    "`better-compute join-tokens create`"
)
NOT_FOR_THE_API: Final = (
    f"this is a join token for machines, and the API accepts tokens that begin with {API_TOKEN}: create one with "
    "`better-compute api-tokens create`"
)

# White space, zero-width characters, the byte-order mark, and quotes. A shell removes quotes, but `docker run
# --env-file` keeps them.
_STRAY_CHARACTERS = re.compile(r"[\s\u200b-\u200d\u2060\ufeff'\"]+")


def clean(text: str) -> str:
    """Return a token without line breaks, spaces, quotes and invisible characters."""
    return _STRAY_CHARACTERS.sub("", text)
