"""Streamed backups and snapshots on a host. See docs/internals/backup-format.md."""
