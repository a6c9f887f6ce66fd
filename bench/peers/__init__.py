"""better-compute beside the tools that its users know, in turns on one machine: `make bench-peers`."""
