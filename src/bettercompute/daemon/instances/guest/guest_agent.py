"""Ask QEMU's guest agent for a password or a shutdown. The agent is the customer's, so it may stall or say anything."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import re
from typing import Final

from bettercompute.daemon.instances.libvirt.libvirt_rpc import Connection, Procedure, text, uint
from bettercompute.daemon.instances.libvirt.virsh import NOT_RUNNING, virsh
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import InstanceFailed, RuntimeDown

__all__: list[str] = []

# libvirt's own shutdown command blocks one of its few threads for a minute, because the agent sends no answer.
SHUTDOWN: Final = ("qemu-agent-command", "--timeout=1", '--cmd={"execute":"guest-shutdown"}')
"""The arguments of virsh that precede the domain's name."""
NO_AGENT: Final = "agent is not (connected|configured)"
FORBIDDEN: Final = "has been disabled(?!: the agent is in frozen state)|has not been found"
"""The customer has turned a command off, or the agent for that operating system lacks it."""
UNSUPPORTED: Final = "is not currently supported"

_ANSWER_S: Final = 15
_AGENT_MESSAGE_CHARS_MAX: Final = 200
_REFUSED: Final = "unable to execute QEMU agent command '[a-z-]+': (.*)"


async def request_shutdown(domain: str) -> bool:
    """Ask the agent to shut down, and return whether there was an agent. The agent confirms nothing."""
    try:
        await virsh(*SHUTDOWN, domain, timeout_s=_ANSWER_S)
    except ProgramFailed as failure:
        return not re.search(NO_AGENT, failure.problem)
    return True


async def set_password(domain: str, *, user: str, password: str) -> None:
    """Set a password. The messages of its failures are for customers."""
    # Without a limit, libvirt waits for ever, and takes no other request for this agent.
    await virsh("guest-agent-timeout", domain, f"--timeout={_ANSWER_S}", unless=NOT_RUNNING)
    # virsh would show the password in its arguments, or else write it to its history file.
    with contextlib.closing(await Connection.open()) as connection:
        try:
            async with asyncio.timeout(2 * _ANSWER_S):
                # User and password are optional strings in XDR, so a 1 (present) precedes each. The 0 is the flags.
                arguments = (await connection.domain(domain), uint(1), text(user), uint(1), text(password), uint(0))
                await connection.call(Procedure.SET_USER_PASSWORD, *arguments)
        except InstanceFailed as failure:
            raise _explained(failure.message, user=user, password=password) from None
        except TimeoutError, RuntimeDown:
            raise _outcome_unknown() from None


def _explained(problem: str, *, user: str, password: str) -> InstanceFailed:
    if refused := re.search(_REFUSED, problem):
        # An agent may quote the password, and this message is stored, so mask it. `Connection.call` has collapsed the
        # message's whitespace, so each word of the password is masked separately.
        password_forms = [*password.split(), base64.b64encode(password.encode()).decode()]
        detail = re.sub("|".join(map(re.escape, sorted(password_forms, key=len, reverse=True))), "***", refused[1])
        detail = "".join(filter(str.isprintable, detail))[:_AGENT_MESSAGE_CHARS_MAX]
        fix = "check that the user exists, and that the password meets the guest's rules"
        return InstanceFailed("password-refused", f"the guest has refused the password of {user} ({detail}): {fix}")
    if re.search(f"{NO_AGENT}|{NOT_RUNNING}", problem):
        return no_agent_error()
    return _outcome_unknown()


def no_agent_error() -> InstanceFailed:
    """Return the error for a password change in a guest that runs no agent."""
    fix = "wait until it has booted, or install it: qemu-guest-agent on Linux, virtio-win's guest tools on Windows"
    return InstanceFailed("no-agent", f"the guest runs no guest agent, so the password is unchanged: {fix}")


def _outcome_unknown() -> InstanceFailed:
    problem = "the guest agent has not answered, so the password may be the old or the new one"
    return InstanceFailed("password-unknown", f"{problem}: restart the agent or the guest, and set one again")
