"""Find the HTTP API and connect to it. The command line and `bettercompute.client` share this, so it imports fast."""
