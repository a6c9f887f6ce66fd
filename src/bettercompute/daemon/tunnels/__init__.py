"""The node's end of tunnels: programs, terminals and connections that an operator opens through the API.

See docs/fleet/tunnels.md, "How a tunnel runs".
"""
