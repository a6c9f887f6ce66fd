# What both packages do with systemd. `build-packages` sets $name, and joins this file, NAME.sh and one call into each
# script of the .deb and the .rpm. No step fails the package manager because a service does not start: it says so.
umask 022
units=/etc/systemd/system
config=/etc/$name/config.toml
state=/var/lib/$name
# Lists the units that were enabled when the package was removed.
removed_units=/etc/$name/removed-units
module=bettercompute.cli.$(echo "$name" | tr - _)
# How a unit starts the program of an installation that is not this package.
other_start=".* -m $module|/opt/$name/bin/$name"

say() { echo "$name: $*" >&2; }

# False while an image is built.
systemd_runs() { [ -d /run/systemd/system ]; }

# Debian's way to forbid that packages start and stop services.
is_forbidden() {
  [ $# = 2 ] && [ -x /usr/sbin/policy-rc.d ] || return 1
  /usr/sbin/policy-rc.d "${2%.service}" "${1#try-}" >/dev/null 2>&1 || [ $? != 101 ] && return 1
  say "policy-rc.d forbids \`systemctl $*\`"
}

manage() {
  ! systemd_runs || is_forbidden "$@" || systemctl "$@" || say "\`systemctl $*\` failed: \`journalctl -u '$name*'\` says why"
}

# Prints the units in /etc that run this package's program, such as those of single roles, and their timers.
local_units() {
  for file in "$units/$name"*.service; do
    grep -Eqs "^ExecStart=/usr(/lib/$name)?/bin/$name " "$file" || continue
    basename "$file"
    [ ! -f "${file%.service}.timer" ] || basename "${file%.service}.timer"
  done
}

all_units() { { echo "$name.service"; local_units; } | sort -u; }

write_configuration() {
  mkdir -p "/etc/$name"
  [ -e "$config" ] || install -m "$1" -g "$2" "/usr/share/$name/config.toml" "$config"
  [ -e "/etc/$name/environment" ] || install -m 640 -g "$2" "/usr/share/$name/environment" "/etc/$name/environment"
}

# The units and the link of an installation below /opt would hide those of the package.
take_over() {
  start="^ExecStart=($other_start|/usr/lib/$name/bin/$name|/usr/bin/env $name) "
  for file in "$units/$name"*.service; do
    if [ -L "$file" ] || ! grep -Eqs "$start" "$file"; then continue; fi
    sed -Ei.before "s#$start#ExecStart=/usr/bin/$name #" "$file"
    say "${file##*/} now runs /usr/bin/$name; its former text is in $file.before"
  done
  file=$units/$name.service
  # A unit that the program wrote for the usual configuration gives way, so that each upgrade brings its own.
  if grep -qs '^# Written for ' "$file" && grep -qxF "$(grep ^ExecStart= "/usr/lib/systemd/system/$name.service")" "$file"; then
    was_enabled=$(systemctl is-enabled "$name" || true)
    rm "$file"
    [ "$was_enabled" != enabled ] || systemctl --quiet reenable "$name"
  fi
  case $(readlink "/usr/local/bin/$name") in
    /opt/*) ln -sf "/usr/bin/$name" "/usr/local/bin/$name" ;;
  esac
}

# Restarts what runs, and starts what ran before the package was removed.
restart_units() {
  if [ -e "$removed_units" ]; then
    while read -r unit; do
      if systemctl --quiet enable "$unit"; then manage start "$unit"; fi
    done <"$removed_units"
    rm "$removed_units"
  else
    # Gateways are last: a new one may need a new api process.
    for unit in $(all_units | grep -v gateway) $(all_units | grep gateway); do manage try-restart "$unit"; done
  fi
}

before_removal() {
  for unit in $(all_units); do
    if [ "$(systemctl is-enabled "$unit")" = enabled ]; then
      [ ! -d "/etc/$name" ] || echo "$unit" >>"$removed_units"
      systemctl --quiet disable "$unit"
    fi
    manage stop "$unit"
  done
}

after_removal() {
  [ "$(readlink "/usr/local/bin/$name")" != "/usr/bin/$name" ] || rm "/usr/local/bin/$name"
  manage daemon-reload
}

# Accounts stay, as is usual: files elsewhere may belong to them.
purge_files() {
  # A purge may come long after the removal, when an installation below /opt has taken over the keys and the data.
  other=$(grep -Els "^ExecStart=($other_start) " "$units/$name"*.service || true)
  if [ -n "$other" ]; then
    say "/etc/$name and $state stay, because another installation uses them: see $other"
    return
  fi
  for unit in $(all_units); do rm -rf "${units:?}/$unit" "$units/$unit.before" "$units/$unit.d"; done
  rm -rf --one-file-system "/etc/${name:?}" "/etc/sysusers.d/$name.conf" "$state" "$@" ||
    say "some files stay: remove them by hand"
  manage daemon-reload
}
