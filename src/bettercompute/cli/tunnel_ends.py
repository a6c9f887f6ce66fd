"""Map a tunnel's outcome to a message and an exit code.

A tunnel is a byte stream through the control plane to a node. Its last frame, `Closed`, has an empty `reason` after a
normal end, and otherwise says why the tunnel was refused or failed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from bettercompute.cli.light_command import say_error
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.session.tunnels import FAILED_EXIT_CODE, SHELL_EXIT_CODES, TunnelReason

_R = TunnelReason
_NODE_CONFIG_HINT: Final = "root on {node} can change this in [access] of bcd's configuration"

# Used when the closing frame has no message. Each says what the user can do, or who can help.
SENTENCES: Final[Mapping[TunnelReason, str]] = {
    _R.ACCESS_DENIED: "this token may not access {node}: an admin can run `better-compute api-tokens create`",
    _R.LOGIN_DENIED: "this token may not run programs as that user: an admin can run `better-compute api-tokens "
    "create --login user`, or `--login root`",
    _R.NOT_CONNECTED: "{node} is not connected: `better-compute nodes show {node}` says since when",
    _R.NO_TUNNELS: "bcd on {node} does not support tunnels: upgrade it",
    _R.ACCESS_PENDING: "{node} has not applied its section `access` yet: try again; `better-compute specs show "
    "{node}` shows why",
    _R.SIGNING_OFF: "{node} accepts unsigned commands, so it refuses tunnels: set pki.command_signing in the control "
    "plane's configuration",
    _R.OPEN_TIMEOUT: "{node} did not answer: `better-compute nodes show {node}` says what it has refused",
    _R.OP_OFF: "the section `access` of {node}'s spec does not allow this: an operator can change it with "
    "`better-compute specs set`",
    _R.NOT_ALLOWED: f"{{node}} does not allow this: {_NODE_CONFIG_HINT}",
    _R.APPROVAL_REQUIRED: "{node} runs nothing as root without approval: leave out --root, or use `better-compute "
    "script --root`, which asks the approvers",
    _R.TOO_MANY: "too many tunnels are open: `better-compute tunnels list` shows them, `tunnels end` ends one",
    _R.NO_DIRECTORY: "{node} has no such directory, or the program's user may not enter it: see --directory",
    _R.NO_PROGRAM: "{node} has no such program",
    _R.NOT_EXECUTABLE: "{node} cannot execute that file",
    _R.CONNECT_REFUSED: "nothing listens there on {node}",
    _R.UNREACHABLE: "{node} cannot reach that address",
    _R.SUSPENDED: "{node} is suspended: contact support",
    _R.DELETED: "{node} was deleted",
    _R.NOT_RUNNING: "{node} does not run: `better-compute instances show {node}` says why",
    _R.REPLACED: "another serial console of {node} has taken over",
    _R.CLIENT_GONE: "the API heard nothing from this program for a minute",
    _R.ENDED: "an operator closed this tunnel with `better-compute tunnels end`",
    _R.NODE_LOCKED: "{node} was locked: `better-compute nodes unlock {node}` unlocks it",
    _R.REVOKED: "the identity of {node} was revoked",
    _R.ACCESS_REVOKED: "this token has expired, was revoked, or may no longer access {node}",
    _R.STOPPING: "the control plane or bcd on {node} is stopping: try again",
    _R.BAD_FRAME: "one side sent an invalid frame: do all components run the same release?",
    _R.LOST: "the connection to {node} was lost: the remote program was terminated",
}


def describe_close(closed: Closed, *, node: str) -> str:
    """Return why a tunnel was refused or ended."""
    if closed.message:
        return closed.message
    sentences = {str(reason): text for reason, text in SENTENCES.items()}  # `closed.reason` is a plain string
    sentence = sentences.get(closed.reason)
    return sentence.format(node=node) if sentence else f"{node}: {closed.reason}"


def finish(closed: Closed, *, node: str) -> int:
    """Return the remote program's exit code. If the tunnel failed, print why and return the code for that failure."""
    if not closed.reason:
        return closed.exit_code
    say_error(describe_close(closed, node=node))
    codes = {str(reason): code for reason, code in SHELL_EXIT_CODES.items()}
    return codes.get(closed.reason, FAILED_EXIT_CODE)
