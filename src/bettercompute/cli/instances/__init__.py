"""The commands `instances`, `images`, `networks` and `capacity`. See docs/vms/instances.md."""

__all__: list[str] = []
