"""Machines: adding them, and planning their inspection, deployment and wiping."""
