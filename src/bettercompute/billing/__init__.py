"""The rules of money and quotas, without I/O. See docs/customers/billing.md."""
