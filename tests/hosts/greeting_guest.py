"""A small Linux that takes a DHCP lease, and serves some ports."""

# Ports 80 and 81 greet. Port 82 is a shell.
INIT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
mkdir -p /proc /sys /dev && mount -t proc proc /proc && mount -t sysfs sys /sys && mount -t devtmpfs dev /dev
depmod && modprobe -a virtio_pci virtio_net
for port in 80 81; do nc -ll -p $port -e echo hello & done
nc -ll -p 82 -e sh &
ip link set eth0 up
echo '#!/bin/sh
[ $1 = bound ] && ip address add $ip/$mask dev eth0 && ip route add default via $router' >/lease
chmod +x /lease && udhcpc -f -q -t 0 -i eth0 -s /lease
wait
"""
# A packet that is dropped gets no answer, so this long a silence counts as closed.
SILENCE_S = 3
