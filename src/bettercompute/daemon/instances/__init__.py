"""Virtual machines at their host. See docs/hosts.md."""
