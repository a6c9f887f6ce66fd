"""Shell commands that run real DHCP clients on a namespace's eth0."""

NETWORKD = "/lib/systemd/systemd-networkd"
# A lease from before must neither count, nor be written to this machine.
OWN_FILES = "mount -t tmpfs none /run && mount -t tmpfs none /var/lib && cd /run && "
HOOKS = {
    "udhcpc": '[ "$1" = deconfig ] || { ip address replace $ip/$mask dev eth0; ip route replace default via $router; }',
    "dhclient": '[ -z "$new_routers" ] || { ip address replace $new_ip_address/$new_subnet_mask dev eth0; '
    "ip route replace default via $new_routers; }",
}
CLIENTS = {
    "busybox": f"echo '#!/bin/sh\n{HOOKS['udhcpc']}' >hook && chmod +x hook && exec busybox udhcpc -f -T1 -s ./hook",
    "dhclient": f"echo '#!/bin/sh\n{HOOKS['dhclient']}' >hook && chmod +x hook && "
    "exec dhclient -d -cf /dev/null -lf /run/leases -pf /run/pid -sf /run/hook eth0",
    NETWORKD: "umount -l /sys && mount -t sysfs -o ro sys /sys && mkdir -p systemd/network && "
    "printf '[Match]\\nName=eth0\\n[Network]\\nDHCP=ipv4\\n' >systemd/network/0.network && "
    f"container=other exec {NETWORKD}",
}
