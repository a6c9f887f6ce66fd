"""The session rules, as pure functions. Each end has its own subpackage, and shared rules are at this level."""
