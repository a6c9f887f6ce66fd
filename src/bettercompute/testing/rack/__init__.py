"""Pretend machines for `dev --machines`: folders with files as disks, which the real site agent and ramdisk deploy."""

__all__: list[str] = []
