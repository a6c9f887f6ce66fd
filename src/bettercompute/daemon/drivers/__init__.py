"""Drivers: programs beside bcd that answer on a Unix socket. Imported only if one is configured."""
