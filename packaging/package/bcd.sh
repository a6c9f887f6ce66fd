# The steps of the package `bcd`.

after_installation() {
  systemd-sysusers bcd.conf
  write_configuration 644 root
  # Its time tells this installation from the last one, so that it replaces a release which a rollout has brought.
  touch /usr/lib/bcd/python/lib/python*/site-packages/bettercompute/__init__.py
  # A node that is cut off needs a visit, so a daemon that runs stays unless this one can take its place.
  if ! complaint=$(/usr/bin/bcd check --config "$config" 2>&1) && systemd_runs && systemctl --quiet is-active bcd; then
    say "the running daemon stays, because this one could not start: $complaint"
    return
  fi
  take_over
  manage daemon-reload
  restart_units
  case $complaint in
    *"has no identity"*) say "next: \`bcd join\`, then \`systemctl enable --now bcd\`" ;;
  esac
}

purge() { purge_files /var/lib/bcd-run; }
