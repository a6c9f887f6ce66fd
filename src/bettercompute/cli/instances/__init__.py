"""The commands `instances`, `images`, `networks` and `capacity`. See docs/instances.md."""

__all__: list[str] = []
