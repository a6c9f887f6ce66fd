"""An attestor that refuses every join. Unused, but kept because the first release exported it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NoReturn

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.issuing import Request

LATER: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LaterAttestor:
    """Refuses everything."""

    name: str
    instead: str
    """The attestors to use instead."""

    def examine(
        self,
        request: messages.JoinRequest,  # noqa: ARG002 - required by `Attestor`
        csr: Request,  # noqa: ARG002 - as above
        *,
        role: str,  # noqa: ARG002 - as above
    ) -> NoReturn:
        """Refuse the join with status UNIMPLEMENTED."""
        raise refuse(
            Reason.ATTESTOR_UNKNOWN,
            f"attestor {self.name} is not supported by this version of the control plane: join by {self.instead}",
        )
