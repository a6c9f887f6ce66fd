"""The gateway: the I/O layer that serves the nodes' streams."""
