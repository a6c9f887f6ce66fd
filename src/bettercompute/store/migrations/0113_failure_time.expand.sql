-- The old server committed nothing after this. It is well before `until` if the operator has named the time of its failure.
ALTER TABLE lost_tail ADD COLUMN failed_at timestamptz;
