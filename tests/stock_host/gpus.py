"""Give the stock host two GPUs. NVML, `nvidia-smi` and the bus are those of `hgx`; systemd and the kernel are real."""

from pathlib import Path

from tests.hosts import hgx
from tests.stock_host.lab import until
from tests.stock_host.system import NAME

FOLDER = "/opt/hgx/machine"

_INSTALL = f"""
cd /opt/hgx
python=$(dirname "$(readlink -f "$(command -v bcd)")")/../python
$python/bin/python3 -c 'import hgx, pathlib
hgx.Hgx("{FOLDER}").install(programs=pathlib.Path("/usr/local/bin"), count=2, switches=False, services=False)'
echo 'import sys; sys.path.insert(0, "{FOLDER}/modules")' >"$(echo $python/lib/*/site-packages)/hgx.pth"
ln -s libc.so.6 /usr/lib/x86_64-linux-gnu/libnvidia-ml.so.1
mknod /dev/nvidia0 c 195 0; mknod /dev/nvidia1 c 195 1; mknod /dev/nvidiactl c 195 255
mkdir -p /etc/systemd/system/bcd.service.d
cat >/etc/systemd/system/bcd.service.d/hgx.conf <<END
[Service]
BindPaths={FOLDER}/sys/bus/pci/devices:/sys/bus/pci/devices
END
systemctl daemon-reload
systemctl restart bcd
"""


def install(lab):
    def are_for_sale():
        [host] = lab.read("capacity", "show", NAME)
        return len(host["gpus"]) == 2 and not host["reason"]

    lab.ssh("mkdir -p /opt/hgx; cat >/opt/hgx/hgx.py", stdin=Path(hgx.__file__).read_bytes())
    lab.ssh(_INSTALL)
    until(are_for_sale, what="the GPUs")


def file_of(address):
    return f"/dev/nvidia{hgx.ADDRESSES.index(address)}"
