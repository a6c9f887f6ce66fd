"""Units of the `host` section that wait for other machines. Each is imported only if the spec has it."""
