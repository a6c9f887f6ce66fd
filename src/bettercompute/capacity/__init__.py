"""The pure rules of instances and of the room that they take on hosts. See docs/vms/instances.md."""
