"""The node's end of a session: dialing, and carrying out the effects that its state machine returns."""
