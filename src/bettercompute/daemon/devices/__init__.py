"""GPU bookings at the node: it hands devices over, and cleans them afterwards. See docs/gpus/gpu-nodes.md."""
