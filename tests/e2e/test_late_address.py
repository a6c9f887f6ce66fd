"""Listeners start before the machine has their address, as that of a VPN during a boot, and answer when it comes."""

import subprocess
import sys

from tests.e2e.installing import skip_unless_it_runs

OWN_NETWORK = ("unshare", "--map-root-user", "--net")
PROGRAM = """
import asyncio, socket, ssl, subprocess
from bettercompute.server.http import listen
from bettercompute.system import system_world
from bettercompute.transport.server import serve

async def main():
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    api = listen("192.0.2.1", 8420, purpose="api")
    gateway = await serve(None, host="192.0.2.1", port=8443, tls=ssl.SSLContext, world=system_world())
    subprocess.run(["ip", "address", "add", "192.0.2.1/32", "dev", "lo"], check=True)
    for port in (8420, 8443):
        socket.create_connection(("192.0.2.1", port)).close()

asyncio.run(main())
"""


def test_the_api_and_the_gateway_wait_for_their_address():
    skip_unless_it_runs(*OWN_NETWORK, "ip", "link")
    done = subprocess.run([*OWN_NETWORK, sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert (done.stdout + done.stderr).count("does not have the address 192.0.2.1 yet") == 2
