-- Each `machines add` asks whether any machine is unconfirmed, and usually none is.
CREATE INDEX machines_unconfirmed ON machines (name) WHERE unconfirmed;
