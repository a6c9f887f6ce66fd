"""The room on hosts: enabling them, and the one lock under which it is sold."""
