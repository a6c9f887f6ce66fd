#!/bin/sh
# cloud-init runs this once, before the commands in the user data. It installs bcd from the partition CIDATA.
set -eu
umask 022

say() { echo "bcd: $*" | tee /dev/console || true; }
fail() {
    say "this machine cannot become a node: $*"
    exit 1
}

[ -d /run/systemd/system ] || fail "its image has no systemd; deploy one that has"

seed=$(mktemp -d)
mount -r -t vfat -L CIDATA "$seed" || fail "the partition CIDATA cannot be mounted"
trap 'umount "$seed"; rmdir "$seed"' EXIT

if [ -e "$seed/bcd-release.tar.gz" ]; then
    rm -rf /opt/bcd
    mkdir -p /opt/bcd /usr/local/bin
    tar -xzmf "$seed/bcd-release.tar.gz" -C /opt/bcd || fail "its release cannot be unpacked; it needs tar, gzip and room"
    ln -sf /opt/bcd/bin/bcd /usr/local/bin/
fi
PATH=/usr/local/bin:$PATH
command -v bcd >/dev/null || fail "neither the ramdisk nor the image has bcd"

mkdir -p /etc/bcd /etc/systemd/system/bcd.service.d
install -m 600 "$seed/bcd-join" /etc/bcd/credential
[ ! -e "$seed/proxy-ca.pem" ] || install -m 644 "$seed/proxy-ca.pem" /etc/bcd/
# The image or the user data may have brought a configuration.
if [ -s "$seed/bcd.toml" ] && ! grep -qs '^\[websocket\]' /etc/bcd/config.toml; then
    cat "$seed/bcd.toml" >>/etc/bcd/config.toml
fi

# The service joins, so that the user's commands do not wait, and neither a late network nor a reboot loses the join.
cat >/etc/bcd/join-once <<'END'
[ -e /etc/bcd/credential ] || exit 0
said=$(bcd join --token-file /etc/bcd/credential 2>&1) && rm /etc/bcd/credential
echo "bcd: $said" | tee /dev/console
[ ! -e /etc/bcd/credential ] || { sleep 10; exit 1; }
END
cat >/etc/systemd/system/bcd.service.d/join.conf <<'END'
[Service]
ExecStartPre=/bin/sh /etc/bcd/join-once
TimeoutStartSec=15min
END

said=$(bcd install-unit 2>&1) || fail "$said"
systemctl daemon-reload
systemctl enable bcd
systemctl start --no-block bcd
say "installed, and joining"
