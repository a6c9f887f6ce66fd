"""`better-compute machines`."""
