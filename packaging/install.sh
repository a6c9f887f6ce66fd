#!/bin/sh
# Make this machine a node of better-compute: install bcd, join, start it, and wait until it is connected.
# It contains no secret. Running it again changes nothing. Only the last line acts, so a part of it does nothing.

usage() {
    cat <<'USAGE'
Usage, as root: sh install.sh [OPTION]... < FILE_WITH_THE_JOIN_TOKEN

  --token-file FILE          read the join token from this file instead of standard input
  --uninstall                remove bcd, but keep its configuration, identity and journal
  --uninstall --purge        remove those too

`better-compute` fills in the others:
  --from URL                 a gateway to download from; may be repeated
  --release PLATFORM=SHA256  the archive for a platform; may be repeated
  --allow-root               let operators run programs as root
  --release-key BASE64       a public key whose releases this machine takes; may be repeated
  --websocket-url URL        connect by WebSocket, through a proxy that intercepts TLS
  --proxy-ca-file FILE       the CA of that proxy
USAGE
}

say() { printf '%s\n' "$*" >&2; }
fail() { say "error: $*"; exit 1; }
refuse() { say "error: $*"; exit 2; }
has() { command -v "$1" >/dev/null 2>&1; }

read_options() {
    sources='' sha256='' release_keys='' allow_root='' websocket_url='' proxy_ca_file=''
    token_file='' uninstall='' purge=''
    while [ $# -gt 0 ]; do
        case $1 in
        --allow-root) allow_root=1 ;;
        --uninstall) uninstall=1 ;;
        --purge) purge=1 ;;
        -h | --help) usage; exit 0 ;;
        --from | --release | --release-key | --websocket-url | --proxy-ca-file | --token-file)
            [ $# -gt 1 ] || refuse "$1 needs a value: see --help"
            case $1 in
            --from) sources="$sources $2" ;;
            --release) [ "${2%%=*}" != "$platform" ] || sha256=${2#*=} ;;
            --release-key) release_keys="$release_keys $2" ;;
            --websocket-url) websocket_url=$2 ;;
            --proxy-ca-file) proxy_ca_file=$2 ;;
            --token-file) token_file=$2 ;;
            esac
            shift
            ;;
        # A value is not repeated, because it may be the token.
        --*) refuse "there is no option ${1%%=*}, or its value must follow after a space: see --help" ;;
        *) refuse "give the join token on standard input or by --token-file FILE: other users can see arguments" ;;
        esac
        shift
    done
    [ -z "$purge" ] || [ -n "$uninstall" ] || refuse "--purge goes with --uninstall: give both"
}

read_token() {
    unset token # an inherited variable would be exported, and so reach every program
    token=''
    if [ -n "$token_file" ]; then
        token=$(cat -- "$token_file") || refuse "--token-file cannot be read: name the file with the join token"
    elif [ ! -t 0 ]; then
        token=$(cat)
    fi
}

require_token_or_identity() {
    if [ -z "$token" ] && ! { [ -x "$bcd" ] && "$bcd" check >/dev/null 2>&1; }; then
        # With `curl ... | sh`, standard input was the script.
        if [ -z "$token_file" ] && (: </dev/tty) 2>/dev/null; then
            say "paste the token that \`better-compute join-tokens create\` printed, then press Enter"
            read -r token </dev/tty || :
        fi
        [ -n "$token" ] || refuse "the join token is missing: give it on standard input or by --token-file FILE"
    fi
}

# The gateway's certificate is not checked, because this machine does not know its CA yet. The hash is the proof.
fetch() {
    if has curl; then
        curl -fsSk --http1.1 --connect-timeout 10 --speed-limit 1000 --speed-time 60 -o "$2" "$1"
    elif has wget; then
        https_proxy=${https_proxy:-${HTTPS_PROXY:-}} wget -q -t 1 -T 60 --no-check-certificate -O "$2" "$1"
    elif [ -x /usr/lib/apt/apt-helper ]; then
        https_proxy=${https_proxy:-${HTTPS_PROXY:-}} /usr/lib/apt/apt-helper -qq -o APT::Sandbox::User=root \
            -o Acquire::Retries=0 -o Acquire::https::Verify-Peer=0 -o Acquire::https::Verify-Host=0 \
            download-file "$1" "$2"
    else
        refuse "this machine has neither curl nor wget: install one of them"
    fi
}

download() {
    # A gateway refuses downloads while many machines fetch at once.
    for pause_s in 0 2 5 10 20; do
        sleep "$pause_s"
        for source in $sources; do
            rm -f "$1"
            say "downloading bcd from $source"
            if fetch "$source/releases/$sha256.tar.gz" "$1"; then
                found=$(sha256sum <"$1")
                [ "${found%% *}" = "$sha256" ] ||
                    fail "the download has the SHA-256 ${found%% *}, not $sha256: it was changed, and is not installed"
                return
            fi
        done
    done
    fail "bcd cannot be downloaded: check that this machine reaches$sources. If the release is gone (404), make a new" \
        "line with \`better-compute join-tokens create --install\`"
}

# /opt/bcd appears by one rename, so it is either complete or missing.
install_release() {
    [ -n "$sources" ] || refuse "no gateway is named: use the line of \`better-compute join-tokens create --install\`"
    [ -n "$sha256" ] || refuse "there is no release of bcd for $platform: add one with \`better-compute releases add\`"
    [ ! -e /opt/bcd ] || rmdir /opt/bcd || refuse "/opt/bcd has other files than a release of bcd: move them away"
    download "$scratch/bcd.tar.gz"
    mkdir "$scratch/bcd"
    tar -xzmof "$scratch/bcd.tar.gz" -C "$scratch/bcd"
    "$scratch/bcd/bin/bcd" --version >/dev/null || fail "bcd does not run here: it needs glibc 2.28 and libstdc++"
    sync -f "$scratch" 2>/dev/null || sync
    mv "$scratch/bcd" /opt/bcd
}

configure() {
    set --
    [ -z "$allow_root" ] || set -- --allow-root
    [ -z "$websocket_url" ] || set -- "$@" --websocket-url "$websocket_url"
    [ -z "$proxy_ca_file" ] || set -- "$@" --proxy-ca-file "$proxy_ca_file"
    for key in $release_keys; do
        printf '%s\n' '-----BEGIN PUBLIC KEY-----' "$key" '-----END PUBLIC KEY-----' >"$scratch/$#.pub"
        set -- "$@" --release-key "$scratch/$#.pub"
    done
    "$bcd" install-unit --quiet "$@"
    # The service needs the proxy by which this script reaches the gateway.
    proxy=${https_proxy:-${HTTPS_PROXY:-}}
    if [ -n "$proxy" ] && ! grep -qis '^https_proxy=' /etc/bcd/environment; then
        (umask 077 && printf 'HTTPS_PROXY=%s\nNO_PROXY=%s\n' "$proxy" "${no_proxy:-${NO_PROXY:-}}" >>/etc/bcd/environment)
    fi
}

settings() { cat /etc/bcd/config.toml /etc/bcd/environment /etc/systemd/system/bcd.service 2>/dev/null | sha256sum; }

wait_until_connected() {
    waited_s=0
    until "$bcd" status >/dev/null 2>&1; do
        if [ "$waited_s" -ge 60 ]; then
            "$bcd" status >&2 || :
            fail "bcd is not connected after a minute, and keeps trying: \`journalctl -u bcd\` says why"
        fi
        sleep 1
        waited_s=$((waited_s + 1))
    done
}

install_bcd() {
    # After --uninstall there may be an identity, which only bcd can check.
    [ -e /etc/bcd/config.toml ] || require_token_or_identity
    # A bcd that is there stays, because `rollouts upgrade` can undo an upgrade and this script cannot.
    [ -x "$bcd" ] || install_release
    require_token_or_identity
    if ! has bcd; then
        mkdir -p /usr/local/bin
        ln -sf "$bcd" /usr/local/bin/bcd
    fi
    before=$(settings)
    configure
    # printf is part of the shell, so the token is in no process's arguments.
    if [ -n "$token" ]; then
        said=$(printf %s "$token" | "$bcd" join 2>&1) && joined=0 || joined=$?
        # Its advice to start the service is left out, because that comes next.
        printf '%s\n' "$said" | sed 's/; run .* if it is not up$//' >&2
        [ "$joined" = 0 ] || exit "$joined"
    fi
    if [ "$(settings)" != "$before" ]; then
        systemctl daemon-reload
        systemctl try-restart bcd
    fi
    systemctl enable --quiet --now bcd || fail "bcd does not start: \`journalctl -u bcd\` says why"
    wait_until_connected
    say "this machine is connected as $("$bcd" status | sed -n 's/^node  *//p')"
}

uninstall_bcd() {
    program=$(readlink -f "$bcd") || program=$bcd
    if dpkg -S "$program" >/dev/null 2>&1 || rpm -qf "$program" >/dev/null 2>&1; then
        refuse "bcd was installed as a package: remove it with apt or dnf"
    fi
    [ ! -e /etc/systemd/system/bcd.service ] || systemctl disable --quiet --now bcd
    rm -f /etc/systemd/system/bcd.service /etc/systemd/system/bcd.service.before /etc/sysusers.d/bcd.conf
    systemctl daemon-reload
    [ "$(readlink /usr/local/bin/bcd)" != /opt/bcd/bin/bcd ] || rm /usr/local/bin/bcd
    [ ! -e /opt/bcd/release.json ] || mv /opt/bcd "$scratch/bcd"
    if [ -n "$purge" ]; then
        rm -rf --one-file-system /var/lib/bcd /etc/bcd /etc/systemd/system/bcd.service.d
        say "bcd is removed, with /etc/bcd and /var/lib/bcd; \`better-compute nodes revoke\` ends the node's access"
    else
        say "bcd is removed; its configuration, identity and journal stay, and --uninstall --purge removes them"
    fi
}

main() {
    set -euf
    umask 022
    PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin
    platform=linux-$(uname -m)
    read_options "$@"
    [ "$(id -u)" = 0 ] || refuse "this needs root: run \`sudo -i\` first"
    [ -d /run/systemd/system ] || refuse "systemd does not run here: unpack the archive of bcd, and run \`bcd node\`"
    bcd=$(command -v bcd) || bcd=/opt/bcd/bin/bcd
    [ -n "$uninstall" ] || read_token
    mkdir -p /opt
    exec 9</opt
    ! has flock || flock -n 9 || fail "another run of this script is at work: wait until it has ended"
    # Beside /opt/bcd, because a rename cannot leave a file system. A run that was killed leaves it to the next one.
    scratch=/opt/.bcd-install
    rm -rf "$scratch"
    trap 'rm -rf "$scratch"' EXIT
    trap 'exit 130' HUP INT TERM
    mkdir -m 700 "$scratch"
    if [ -n "$uninstall" ]; then uninstall_bcd; else install_bcd; fi </dev/null
}

# The braces make a part of this line a syntax error.
{ main "$@"; }
