"""Customers: their records and quotas, and the plans and prices that they are sold at."""
