"""better-compute: a control plane for fleets of nodes, and `bcd`, the daemon that every node runs."""

from bettercompute import former_names

__version__ = "0.6.0"

former_names.install()
