"""Real firmware, dnsmasq, iPXE, kernels and cloud-init. Each part of `make test-rack` begins the names of its tests."""

import contextlib
import os

from tests.rack import networks
from tests.rack.guest import Disk

MIB = 2**20
USER_DATA = """\
#cloud-config
write_files:
  - {path: /etc/bcd/config.toml, content: "[access]\\nroot = true\\n"}
runcmd:
  - echo the user was here > /root/proof
"""
FIREWALL = "table ip firewall { chain forward { type filter hook forward priority 0; tcp dport 8443 drop; }; }"
REAL_HARDWARE_IS_KNOWN = """
modprobe --all --dry-run ahci megaraid_sas mpi3mr mpt3sas smartpqi vmd bnx2x bnxt_en i40e ice igb ixgbe mlx5_core tg3
modprobe --resolve-alias pci:v00008086d000057B0sv0sd0bc02sc00i00 | grep ixgbe # Intel's E610
cd /usr/lib/firmware
ls -L intel/ice/ddp/ice.pkg bnx2x/*.fw qed/*.bin
xfs_repair -V; cryptsetup --version; lvm version
"""
VLAN_ON_BOND = f"""\
version: 2
ethernets:
  first: {{match: {{macaddress: "${{mac}}"}}}}
  second: {{match: {{macaddress: "${{second_mac}}"}}}}
bonds:
  bond0:
    interfaces: [first, second]
    parameters: {{mode: active-backup, mii-monitor-interval: 100}}
vlans:
  servers:
    id: {networks.VLAN_ID}
    link: bond0
    addresses: ["${{address}}/24"]
    routes: [{{to: default, via: {networks.VLAN_ROUTER}}}]
"""


@contextlib.contextmanager
def addresses_from(giver, site):
    """Start the site agent, alone or beside the site's own DHCP server."""
    with networks.dhcp_server(site.network) if giver == "server" else contextlib.nullcontext():
        site.add_agent(networks.WITHOUT_ADDRESSES if giver == "server" else networks.WITH_ADDRESSES)
        yield


def inspected(site, **hardware):
    guest = site.rack_guest(**hardware)
    site.add(guest)
    site.carry_out("inspect", guest)
    return guest


def debian(site):
    """Return the options that deploy the cloud image, with user data that let the tests in as root."""
    (site.folder / "user-data").write_text(USER_DATA)
    return "--image", "debian", "--user-data", site.folder / "user-data"


def from_empty_disk_to_node(site, **firmware):
    guest = site.rack_guest(disks=[Disk("SYSTEM"), Disk("DATA", size_bytes=4 << 30)], **firmware)
    guest.power_on()
    (unknown,) = guest.until(lambda: site.read("machines", "list", "--unknown"), what="the unknown machine")
    assert (unknown["mac"], unknown["uuid"], unknown["firmware"]) == (guest.macs[0], guest.uuid, guest.firmware)

    site.add(guest)
    site.carry_out("inspect", guest)
    (machine,) = site.read("machines", "show", guest.name)
    assert (machine["state"], machine["uuid"], machine["firmware"]) == ("inspected", guest.uuid, guest.firmware)
    assert {disk["serial"] for disk in machine["disks"]} == {"SYSTEM", "DATA"}
    assert not site.read("machines", "list", "--unknown")

    deploying = site.begin("deploy", guest, *debian(site), "--disk", "smallest")
    site.press_power(guest, deploying)
    guest.wait_for("ramdisk...")
    site.kill_agent()
    assert "secret..." not in guest.console(), "the ramdisk had arrived before the kill"
    site.start_agent()
    assert site.finish(guest, deploying) == 0

    assert site.node(guest.name)["state"] == "connected"
    assert site.exec(guest.name, "cloud-init status --wait >/dev/null; hostname; cat /root/proof").splitlines() == [
        guest.name,
        "the user was here",
    ]
    assert int(site.exec(guest.name, "findmnt --bytes --noheadings --output SIZE /")) > 1800 * MIB, "it has not grown"
    assert guest.file_of(guest.disks[1]).stat().st_blocks == 0, "the other disk was written"
    return guest


def test_bios_from_an_empty_disk_to_a_node(site):
    with addresses_from("agent", site):
        from_empty_disk_to_node(site, firmware="bios")


def test_uefi_from_an_empty_disk_to_a_node(site):
    with addresses_from("server", site):
        guest = from_empty_disk_to_node(site, firmware="uefi", network_first=False)
        assert f'"{guest.name} disk 1"' in guest.console(), "the firmware did not boot by the ramdisk's entry"
        assert "\\EFI\\debian\\shimx64.efi" in guest.console(), (
            "the entry leads to the fallback, which reorders entries"
        )


def test_secure_boot_from_an_empty_machine_to_a_node(site):
    with addresses_from("agent", site):
        guest = site.rack_guest(firmware="uefi", secure_boot=True, disks=[Disk("SYSTEM")], network_first=False)
        site.add(guest, "--secure-boot")
        site.carry_out("inspect", guest)
        assert "Secure boot enabled" in guest.console()
        site.carry_out("deploy", guest, *debian(site))
        assert site.exec(guest.name, "od -An -j4 -tu1 /sys/firmware/efi/efivars/SecureBoot-*") == "1"


def test_secure_boot_refuses_ipxe_and_takes_grub_beside_a_dhcp_server(site):
    with addresses_from("server", site):
        guest = site.rack_guest(firmware="uefi", secure_boot=True, disks=[Disk("SYSTEM")])
        site.add(guest)
        site.press_power(guest, inspecting := site.begin("inspect", guest))
        guest.wait_for("Access Denied")
        site.run("machines", "cancel", guest.name)
        site.finish(guest, inspecting)

        site.add(guest, "--secure-boot")
        site.press_power(guest, site.begin("inspect", guest))
        guest.until(lambda: site.machine(guest)["boot_step"] in {"kernel", "ramdisk", "secret"}, what="the kernel")


def test_sectors_of_4096_bytes_take_an_ordinary_image(site):
    with addresses_from("agent", site):
        guest = inspected(site, firmware="uefi", disks=[Disk("NATIVE", "nvme", sector_bytes=4096)], network_first=False)
        site.carry_out("deploy", guest, *debian(site))
        site.exec(guest.name, "cloud-init status --wait; findmnt /boot/efi")
        assert site.exec(guest.name, "cat /sys/block/nvme0n1/queue/logical_block_size") == "4096"
        assert int(site.exec(guest.name, "findmnt --bytes --noheadings --output SIZE /")) > 1800 * MIB


def test_vlan_carries_the_ramdisk_and_the_system_and_both_serial_ports_show_it(site):
    def boot(action, *options):
        firmware_runs.set()
        site.press_power(guest, command := site.begin(action, guest, *options))
        guest.wait_for("Linux version")
        firmware_runs.clear()
        assert site.finish(guest, command) == 0

    with addresses_from("agent", site), networks.tagged_rack(site.network) as (rack, firmware_runs):
        guest = site.rack_guest(rack, firmware="bios", disks=[Disk("SYSTEM")])
        site.add(guest, "--tagged-vlan", networks.VLAN_ID, "--kernel-args", "pci=realloc")
        boot("inspect")
        assert "pci=realloc" in guest.console()
        for shown in (guest.console(), (guest.folder / "second-port.log").read_text(errors="replace")):
            assert f"ramdisk: asking for an address on vlan{networks.VLAN_ID}" in shown
        boot("deploy", *debian(site))
        assert f"dev boot0.{networks.VLAN_ID}" in site.exec(guest.name, f"ip route get {networks.SERVER}")


def test_silence_lets_a_deployed_machine_boot_its_disk(site):
    with addresses_from("agent", site):
        guest = inspected(site, firmware="uefi", disks=[Disk("SYSTEM")])
        site.carry_out("deploy", guest, *debian(site))
        for agent in ("alive", "dead"):
            if agent == "dead":
                site.kill_agent()
            site.exec(guest.name, "sync")
            site.power_cycle(guest)
            assert "Start PXE over IPv4" in guest.console()
            assert "/boot/52-" not in guest.console(), f"the machine got a script with the agent {agent}"


def test_relay_carries_a_boot_and_a_stopped_one_names_its_step(site):
    with networks.routed_rack(site.network) as switch:
        site.add_agent(networks.ROUTED)
        guest = site.rack_guest(switch, firmware="uefi", disks=[Disk("SYSTEM")])
        site.add(guest)
        # A firewall that lets the machine reach the agent, and not the gateway.
        switch.run("nft", "-f", "-", stdin=FIREWALL)
        inspecting = site.begin("inspect", guest, "--stay")
        site.press_power(guest, inspecting)
        guest.wait_for("ramdisk: starting bcd")
        assert (site.machine(guest)["step"], site.machine(guest)["boot_step"]) == ("boot", "secret")
        assert "secret" in site.run("machines", "list").stdout

        switch.run("nft", "flush", "ruleset")
        assert site.finish(guest, inspecting) == 0
        (machine,) = site.read("machines", "show", guest.name)
        assert machine["state"] == "inspected"
        assert site.exec(machine["ramdisk_node"], "id -u; cat /sys/block/vda/serial") == "0\nSYSTEM"
        assert f"via {networks.FAR_ROUTER}" in site.exec(machine["ramdisk_node"], "ip route")
        assert not site.exec(machine["ramdisk_node"], "ss --no-header --listening --tcp --udp")
        site.exec(machine["ramdisk_node"], REAL_HARDWARE_IS_KNOWN)


def test_mirror_boots_with_either_disk_removed(site):
    disks = [Disk("LEFT", "nvme"), Disk("RIGHT", "nvme")]
    with addresses_from("agent", site), networks.vlan(site.network):
        guest = inspected(site, firmware="uefi", disks=disks, cards=2, network_first=False)
        variables = ("--var", f"second_mac={guest.macs[1]}", "--var", "address=203.0.113.12")
        site.run("machines", "add", guest.name, "--mac", guest.macs[0], *variables)
        (site.folder / "network.yaml").write_text(VLAN_ON_BOND)
        options = (*debian(site), "--disk", "mirror", "--network-config", site.folder / "network.yaml")
        site.carry_out("deploy", guest, *options)

        assert site.exec(guest.name, "findmnt --noheadings --output SOURCE /").startswith("/dev/md")
        assert "[UU]" in site.exec(guest.name, "cat /proc/mdstat")
        assert "dev servers src 203.0.113.12" in site.exec(guest.name, f"ip route get {networks.SERVER}")
        assert len(site.exec(guest.name, "cat /sys/class/net/bond0/bonding/slaves").split()) == 2
        site.exec(guest.name, "cloud-init status --wait; sync")
        for disk in disks:
            guest.disks = [disk]
            site.power_cycle(guest)
            assert "[2/1]" in site.exec(guest.name, "cat /proc/mdstat")
            assert site.exec(guest.name, "cat /sys/class/nvme/*/serial") == disk.serial

        # The halves differ now. A ramdisk that assembled them would write to one.
        guest.power_off()
        guest.disks, guest.network_first = disks, True
        before = [guest.file_of(disk).stat().st_mtime_ns for disk in disks]
        site.carry_out("inspect", guest, "--interrupt", "--stay")
        assert [guest.file_of(disk).stat().st_mtime_ns for disk in disks] == before
        ramdisk = site.read("machines", "show", guest.name)[0]["ramdisk_node"]
        assert not site.exec(ramdisk, "find /dev -name 'md*'")
        assert "raid1" in site.exec(ramdisk, "mdadm --assemble --scan --readonly || true; cat /proc/mdstat")


def test_wipe_removes_a_pattern_and_never_takes_a_weaker_method(site):
    nvme, virtio = Disk("FLASH", "nvme", 64 * MIB), Disk("VIRTUAL", size_bytes=64 * MIB)
    pattern, zeroes = os.urandom(512) * (64 * MIB // 512), bytes(64 * MIB)

    def contents():
        return [{pattern: "pattern", zeroes: "zeroes"}.get(guest.file_of(disk).read_bytes()) for disk in guest.disks]

    with addresses_from("agent", site):
        guest = site.rack_guest(firmware="bios", disks=[nvme, virtio])
        for disk in guest.disks:
            guest.file_of(disk).write_bytes(pattern)
        site.add(guest)
        site.carry_out("inspect", guest)

        refused = site.begin("wipe", guest, "--disk", virtio.serial, "--level", "purge")
        site.press_power(guest, refused)
        assert site.finish(guest, refused) == 1
        assert site.machine(guest)["workflow"]["reason"] == "erase-not-supported"
        assert contents() == ["pattern", "pattern"]

        # The machine has stayed in its ramdisk, which restarts it.
        assert site.finish(guest, site.begin("wipe", guest, "--disk", nvme.serial, "--level", "purge")) == 0
        assert contents() == ["zeroes", "pattern"]
        site.carry_out("wipe", guest, "--disk", virtio.serial, "--level", "clear")
        assert contents() == ["zeroes", "zeroes"]

    records = {record["level"]: record for record in site.read("machines", "erasures", guest.name)}
    assert [(disk["serial"], disk["method"]) for disk in records["purge"]["disks"]] == [("FLASH", "nvme-format-erase")]
    assert [disk["serial"] for disk in records["clear"]["disks"]] == ["VIRTUAL"]
    assert all(record["verified"] for record in records.values())


def test_kexec_starts_the_image_without_the_firmware(site):
    with addresses_from("agent", site):
        guest = inspected(site, firmware="bios", disks=[Disk("SYSTEM")])
        site.carry_out("deploy", guest, *debian(site), "--start", "kexec")
        assert guest.console().count("SeaBIOS (version") == 1
        assert "cloud" in site.exec(guest.name, "uname -r")

        # A node is restarted by its bcd, so nobody presses a button.
        guest.forget_console()
        assert site.finish(guest, site.begin("inspect", guest, "--interrupt")) == 0
        guest.wait_for(f"{guest.name} login:")
        guest.until(lambda: site.node(guest.name)["state"] == "connected", what="the node after its inspection")
