"""The runtime `cloud-hypervisor`. See docs/vms/hosts.md, "Cloud Hypervisor"."""
