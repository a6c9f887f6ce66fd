"""Create, cancel and abandon commands."""
