"""Virtual machines at their host. See docs/vms/hosts.md."""
