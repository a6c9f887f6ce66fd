"""The BMC of a simulated machine follows its file of quirks."""

from bettercompute.testing.rack.hardware import PretendMachine
from bettercompute.testing.rack.machine_bmc import MachineBmc
from bettercompute.testing.rack.redfish import Quirks, Request


async def test_deleting_the_file_ends_the_quirks(tmp_path):
    machine = PretendMachine(rack_folder=tmp_path, number=1)
    machine.build()
    bmc, file = MachineBmc(machine), machine.folder / "bmc/quirks"
    file.write_text("factory-password")
    bmc.answer(Request(method="GET", path="/redfish/v1"))
    assert bmc.quirks != Quirks()
    file.unlink()
    bmc.answer(Request(method="GET", path="/redfish/v1"))
    assert bmc.quirks == Quirks()
