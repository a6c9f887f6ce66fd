"""`instance.password`: let the guest agent of a running instance set a user's password."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerContext, HandlerDependencies, InstanceHost
from bettercompute.daemon.handlers._instances import InstanceHandler
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import PASSWORD_KIND

__all__: list[str] = []


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return InstanceHandler(PASSWORD_KIND, dependencies.instances, _set_password)


async def _set_password(host: InstanceHost, context: HandlerContext) -> messages.InstancePasswordResult:
    payload = context.payload
    assert isinstance(payload, messages.InstancePasswordPayload), "the kind table names the payload"
    # Fetch the password first. That erases it in the control plane, even if the guest turns out to have no agent.
    password = await context.secret(payload.password_ref)
    await host.set_password(payload.allocation_id, user=payload.user, password=password.decode(errors="replace"))
    return messages.InstancePasswordResult()
