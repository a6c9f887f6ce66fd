"""A spine and two racks that speak BGP, as namespaces. Hosts and rack switches run the files of docs/vms/bgp.md.

with RoutedRacks(tmp_path) as racks:
    guest = await racks.hosts[0].start(entry("203.0.113.10"))
    passes(racks.spine, guest, "203.0.113.10", source=FAR)
"""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess

import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.network import HostNetwork
from tests.e2e.manual import pages
from tests.hosts.namespaces import FAR, FAR6, Namespace
from tests.hosts.pretended_guests import PATIENCE_S, PretendedGuest
from tests.polling import poll

_SPINE = f"""
router id {FAR};
protocol device {{}}
protocol static {{ ipv4; route 0.0.0.0/0 blackhole; }}
protocol static {{ ipv6; route ::/0 blackhole; }}
protocol kernel {{ merge paths; ipv4 {{ export all; }}; }}
protocol kernel {{ merge paths; ipv6 {{ export all; }}; }}
template bgp rack {{
  local as 4200000000; connect delay time 1; connect retry time 1; error wait time 1, 1;
  ipv4 {{ import all; export all; extended next hop; }};
  ipv6 {{ import all; export all; }};
}}
protocol bgp from rack {{ interface "rack0"; neighbor fe80::e external; }}
protocol bgp from rack {{ interface "rack1"; neighbor fe80::e external; }}
"""
# FRR has fixed paths for its sockets and logs, so it gets folders of its own. Its daemons end with the shell.
_FRR = """
mount -t tmpfs run /run && mount -t tmpfs tmp /var/tmp && install -d -o frr -g frr /run/frr || exit
mount -t tmpfs etc /etc/frr && cp "$1" /etc/frr/frr.conf && touch /etc/frr/vtysh.conf || exit
/usr/lib/frr/zebra -d -P 0 -F datacenter && /usr/lib/frr/bgpd -d -P 0 -F datacenter && vtysh -b && sleep infinity
"""


def from_page(title):
    """Return the file of the manual whose first line ends with a title."""
    [text] = [block.text for block in pages.blocks("bgp.md") if block.text.partition("\n")[0].endswith(title)]
    return text.replace("log syslog", "log stderr")


def eventually(look, expected=True):
    """Wait until a function returns a value."""
    poll(look, accept=lambda found: found == expected, what=repr(expected), timeout_s=PATIENCE_S, pause_s_max=0.05)


class Router(Namespace):
    """A namespace with a routing daemon."""

    def __init__(self, folder):
        super().__init__()
        folder.mkdir()
        self.folder, self._daemon = folder, None

    def __exit__(self, *_):
        self.stop_daemon()
        super().__exit__()

    def start_bird(self, text):
        (self.folder / "bird.conf").write_text(text)
        self.run("bird", "-p", "-c", self.folder / "bird.conf")
        # A relative name, because the path of a socket may have only 107 bytes.
        self._start("bird", "-f", "-c", "bird.conf", "-s", "bird.ctl")

    def start_frr(self, text):
        if not shutil.which("vtysh"):
            pytest.skip("frr is not installed")
        (self.folder / "frr.conf").write_text(text)
        self._start("unshare", "--mount", "--pid", "--kill-child", "sh", "-c", _FRR, "sh", "frr.conf")

    def _start(self, *argv):
        self._daemon = subprocess.Popen(self.command("setpriv", "--pdeathsig", "KILL", *argv), cwd=self.folder)

    def stop_daemon(self):
        if self._daemon is not None:
            self._daemon.kill()
            self._daemon.wait()

    def birdc(self, command):
        argv = ["birdc", "-s", "bird.ctl", command]
        return subprocess.run(argv, cwd=self.folder, capture_output=True, text=True, check=False).stdout

    def exits(self, prefix):
        """Return the interfaces of the kernel's route for exactly this prefix."""
        routes = json.loads(self.run("ip", "-json", "-6" if ":" in prefix else "-4", "route", "show", prefix))
        return sorted(hop["dev"] for route in routes for hop in route.get("nexthops", [route]) if "dev" in hop)

    def is_null_routed(self, prefix):
        """Return whether BIRD's best route for a prefix has the community BLACKHOLE."""
        return "(65535,666)" in self.birdc(f"show route {prefix} primary all")


class Switch(Router):
    """It forwards, and its own addresses can stand for a client."""

    def __init__(self, folder, address, address6):
        super().__init__(folder)
        self.address, self.address6 = address, address6
        self.set("ipv4/ip_forward", 1)
        self.set("ipv6/conf/all/forwarding", 1)
        self.ip(f"address add {address}/32 dev lo", f"address add {address6}/128 dev lo")


class Host(Router):
    """A host with the network code of `bcd`."""

    def __init__(self, folder, address):
        super().__init__(folder)
        self.address, self.entries, self._guests = address, {}, contextlib.ExitStack()
        self.ip(f"address add {address}/32 dev lo")
        self.restart_bcd()

    def __exit__(self, *_):
        self._guests.close()
        super().__exit__()

    def restart_bcd(self, **settings):
        settings = InstancesSettings(folder=self.folder, uplink=("eth0", "eth1"), **settings)
        self.network = HostNetwork(settings, metadata_listen="", resolver_files=())

    async def apply(self, *entries):
        self.entries |= {each.allocation_id: each for each in entries}
        with self.entered():
            await self.network.apply(list(self.entries.values()))

    async def start(self, spec):
        await self.apply(spec)
        with self.entered():
            return self._guests.enter_context(PretendedGuest(self, await self.network.attach(spec), spec))

    async def clear(self):
        """Remove all guests, so that the next test can use the same racks."""
        self._guests.close()
        with self.entered():
            while self.entries:
                await self.network.detach(self.entries.popitem()[1])
            await self.network.apply([])


class RoutedRacks(contextlib.ExitStack):
    """The spine has FAR and FAR6, and reaches the switches by `rack0` and `rack1`. Each has one host, on two links."""

    def __init__(self, folder, *, frr=False):
        super().__init__()
        if not shutil.which("bird"):
            pytest.skip("bird2 is not installed")
        with contextlib.ExitStack() as made:
            self.spine = made.enter_context(Switch(folder / "spine", FAR, FAR6))
            self.switches, self.hosts = [], []
            for number in range(2):
                self._add_rack(number, folder, made, frr=frr)
            self.spine.start_bird(_SPINE)
            for host in self.hosts:
                for default in ("0.0.0.0/0", "::/0"):
                    eventually(lambda host=host, default=default: host.exits(default), ["eth0", "eth1"])
            self.enter_context(made.pop_all())

    def _add_rack(self, number, folder, made, *, frr):
        addresses = f"192.0.2.{1 + number}", f"2001:db8:1::{1 + number}"
        switch = made.enter_context(Switch(folder / f"switch{number}", *addresses))
        host = made.enter_context(Host(folder / f"host{number}", f"192.0.2.{10 + number}"))
        _link((self.spine, f"rack{number}", "fe80::f"), (switch, "swp48", "fe80::e"))
        _link((switch, "swp1", "fe80::a"), (host, "eth0", "fe80::10"))
        _link((switch, "swp2", "fe80::b"), (host, "eth1", "fe80::11"))
        of_switch = from_page("bird.conf on a rack switch").replace("192.0.2.1;", f"{switch.address};")
        switch.start_bird(of_switch.replace("4200000001", str(4200000001 + number)))
        of_host = from_page("frr.conf on a host" if frr else "bird.conf on a host").replace("192.0.2.10", host.address)
        (host.start_frr if frr else host.start_bird)(of_host.replace("4200000010", str(4200000010 + number)))
        self.switches.append(switch)
        self.hosts.append(host)

    def leads_to(self, prefix):
        """Return the numbers of the racks to which the spine and each switch send a prefix."""
        at_spine = [int(name.removeprefix("rack")) for name in self.spine.exits(prefix)]
        own = [number for number, switch in enumerate(self.switches) if {"swp1", "swp2"} & set(switch.exits(prefix))]
        return sorted({*at_spine, *own})


def _link(*ends):
    """Lay a cable whose ends have only these link-local addresses."""
    (near, near_name, _), (far, far_name, _) = ends
    near.ip(f"link add {near_name} type veth peer name {far_name} netns {far.path}")
    for place, name, address in ends:
        place.ip(f"link set {name} addrgenmode none", f"address add {address}/64 dev {name}", f"link set {name} up")
