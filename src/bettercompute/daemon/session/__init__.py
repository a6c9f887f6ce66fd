"""The node's end of a session: dialing, and carrying out the effects of its rules."""
