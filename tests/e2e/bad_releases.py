"""Releases that pass `bcd check` and then do not work."""

from dataclasses import dataclass

from tests.e2e.releases import Release, make_release

IMPORTS = """
import dataclasses, os, pathlib, signal, time
from bettercompute.daemon import agent, launcher
from bettercompute.daemon.session import dial, stream
from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason, refuse
def let_time_pass(): pass
"""
# A short timeout would end before the fault shows on a busy machine. So the fault moves the end of the trial to now.
HURRY = """
def let_time_pass():
    folder = pathlib.Path(launcher.launch([]).folder)
    switch = launcher.read_switch(folder)
    launcher.write_switch(folder, dataclasses.replace(switch, trial=dataclasses.replace(switch.trial, ends_at_ms=0)))
    signal.setitimer(signal.ITIMER_REAL, min(signal.getitimer(signal.ITIMER_REAL)[0], 0.01))
"""
NEVER_CONNECTS = """
async def open_stream(self, **_): raise Unavailable('no way to the gateway')
dial.GatewayLink.open_stream = open_stream
launcher.note_error = lambda *given, note=launcher.note_error: (note(*given), let_time_pass())
"""


@dataclass(frozen=True)
class Fault:
    """What is wrong with a release, and what the failed command must say of it."""

    why: str
    python: str = ""
    shell: str = ""


def running(statement: str) -> str:
    return f"async def run(self): {statement}\nagent.Agent.run = run"


FAULTS = {
    "crashes": Fault("it exited 3 times", shell='case "$1" in node) exit 1 ;; esac'),
    "ends-with-2-at-once": Fault("it exited 3 times", shell='case "$1" in node) exit 2 ;; esac'),
    "ends-with-0-at-once": Fault("it exited 3 times", shell='case "$1" in node) exit 0 ;; esac'),
    "raises": Fault("no such part", running("raise RuntimeError('no such part')")),
    "ends-with-2": Fault("a key is missing", running("raise refuse(Reason.INVALID_CONFIG, 'a key is missing')")),
    "hangs": Fault("had no stable session", running("let_time_pass(); time.sleep(600)")),
    "never-connects": Fault("no way to the gateway", NEVER_CONNECTS),
    "connects-and-dies": Fault(
        "it exited 3 times",
        "stream.SessionStream.after_step = lambda self, _: self._driver.state.phase == 'live' and os._exit(1)",
    ),
}


def bad_release(name: str, key, *, version: str = "9.0.0", hurry: bool = True) -> Release:
    """Make a release with this fault. Without `hurry`, one that does not end takes the command's whole timeout."""
    fault = FAULTS[name]
    return make_release(version, key, spoil=IMPORTS + HURRY * hurry + fault.python, script=fault.shell)
