"""Attestors verify a node that asks to join: one file per attestor, all behind `port.Attestor`."""
