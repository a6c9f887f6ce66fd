"""The site agent: it answers machines that boot from the network. Only `bcd site` imports it."""
