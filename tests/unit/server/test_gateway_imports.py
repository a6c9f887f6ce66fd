"""What a gateway process loads. Each one of them pays for it in memory."""

import subprocess
import sys

PRODUCTS = (
    "controllers.worker",
    "billing",
    "metal.steps",
    "services.ledger",
    "services.instances",
    "services.bookings",
)


def test_a_gateway_process_loads_neither_the_worker_nor_the_products():
    program = "import sys, bettercompute.server.gateway_process; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    ours = [name.removeprefix("bettercompute.") for name in loaded if name.startswith("bettercompute.")]
    assert "gateway.gateway" in ours
    assert [name for name in ours if name.startswith(PRODUCTS)] == []
