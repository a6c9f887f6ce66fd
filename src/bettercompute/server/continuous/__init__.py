"""Continuous backup of the embedded database. See docs/operate/continuous-backup.md."""
