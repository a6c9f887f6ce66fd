"""The ledger: closing its days, the cost so far, and what admins correct."""
