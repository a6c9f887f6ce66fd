"""The node's inventory, in sections with stable hashes. Also its load and pressure, which change all the time.

Each section has a module. `collection.collect_all` runs them, `canonical` encodes and hashes their results, and
`host.HostRoot` is the machine that they read. See docs/fleet/inventory.md.
"""
