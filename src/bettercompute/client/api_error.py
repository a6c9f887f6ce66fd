"""The one exception of the client."""

from __future__ import annotations

__all__ = ["ApiError"]


class ApiError(Exception):
    """A call has failed. Programs decide by `reason`; the text is for people, and its wording may change."""

    def __init__(self, detail: str, reason: str, status: int | None = None) -> None:
        super().__init__(detail, reason, status)
        self.detail = detail
        self.reason = str(reason)
        """A stable code, such as `not-found` or `no-room`."""
        self.status = status
        """The HTTP status. None: no answer came, nothing was sent, or a wait has failed."""

    def __str__(self) -> str:
        return self.detail
