"""`boot.kexec`: prepare to leave the ramdisk. The machine leaves later: see `daemon.ramdisk.leaving`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from bettercompute.daemon.handlers import Handler, HandlerCancelled, HandlerContext, HandlerDependencies, HandlerFailed
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, LEAVE_KIND, encode_result

if TYPE_CHECKING:
    from bettercompute.daemon.ramdisk.machine import Machine

__all__ = ["create_handler"]


@dataclass(frozen=True, slots=True)
class _BootKexec:
    machine: Machine | None
    kind: str = LEAVE_KIND

    async def run(self, context: HandlerContext) -> bytes:
        payload = context.payload
        assert isinstance(payload, messages.BootKexecPayload), "the kind table names the payload"
        if self.machine is None:
            raise HandlerFailed("wrong-boot", "this node is no ramdisk: use `node.reboot`")
        # Imported late, because an idle daemon must stay small.
        from bettercompute.daemon.ramdisk.kexec import load_kernel
        from bettercompute.daemon.ramdisk.leaving import Departure, note_departure

        self.machine.check_boot(payload.workflow_id)
        method = payload.method
        if not method or method not in messages.LeaveMethod.values():
            raise HandlerFailed("invalid-payload", f"this ramdisk knows no method {method}: build a newer ramdisk")
        if method == messages.LEAVE_METHOD_KEXEC and not await load_kernel(context, self.machine):
            await context.output(b"the image's kernel was not found: starting by the firmware\n")
            method = messages.LEAVE_METHOD_FIRMWARE
        if context.cancelled.is_set():
            raise HandlerCancelled
        note_departure(context.state_dir, Departure(command_id=context.command_id, method=method))
        return encode_result(KINDS[self.kind], messages.BootKexecResult(method=method))


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return _BootKexec(dependencies.machine)
