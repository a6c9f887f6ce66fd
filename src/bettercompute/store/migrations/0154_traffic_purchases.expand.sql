-- What the instance had sent on `day` when it got these terms. Bytes that were throttled use up no later purchase.
ALTER TABLE traffic_terms ADD COLUMN after_bytes bigint NOT NULL DEFAULT 0;
