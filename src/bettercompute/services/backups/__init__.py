"""Stores, backup plans and verification. One backup itself is a workflow of `services.instances`."""
