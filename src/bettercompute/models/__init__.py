"""The requests and answers of the HTTP API, which the server and `bettercompute.client` share. No server code."""
