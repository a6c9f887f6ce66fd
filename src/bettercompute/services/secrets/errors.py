"""Why a node gets no secret."""

from __future__ import annotations

from enum import StrEnum


class SecretError(StrEnum):
    """The codes of SecretResponse.error."""

    NOT_FOUND = "not-found"
    NOT_BOUND = "not-bound"
    """The request is not backed by a signed spec or a signed, running command of this node."""
    ACCESS_DENIED = "access-denied"
    UNAVAILABLE = "unavailable"


class NoSecret(Exception):
    """There is no value to send. The node learns only the code; the log has the reason."""

    def __init__(self, error: SecretError, why: str) -> None:
        super().__init__(why)
        self.error = error
        self.why = why
