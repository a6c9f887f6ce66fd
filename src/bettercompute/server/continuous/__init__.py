"""Continuous backup of the embedded database. See docs/operate/continuous-backup.md."""

__all__: list[str] = []
