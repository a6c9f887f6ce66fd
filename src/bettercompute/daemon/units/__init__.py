"""Units: the fields of the `host` section that need network calls. Each is imported only if the spec sets it."""
