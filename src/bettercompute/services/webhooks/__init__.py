"""Webhooks: who receives events, and how each request is built, signed and posted. See docs/integrate/webhooks.md."""
