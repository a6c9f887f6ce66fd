"""The journal: the node's durable record of commands, results and events, in SQLite."""
