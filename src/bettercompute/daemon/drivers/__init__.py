"""Drivers: separate programs that bcd calls over a Unix socket. Imported only if one is configured."""
