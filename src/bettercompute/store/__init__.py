"""Access to PostgreSQL, the source of truth. All SQL is in this package."""
