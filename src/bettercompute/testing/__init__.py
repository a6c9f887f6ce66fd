"""Fakes, fixtures and the simulator. They ship with the package, for users' own tests and demos."""
