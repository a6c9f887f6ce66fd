-- GPUs that are off sale, and what bookings have delivered.

ALTER TABLE capacity
  -- Those that somebody has taken off sale, by PCI address: `{"message": WHY, "since_ms": TIME}`.
  ADD COLUMN disabled_gpus jsonb NOT NULL DEFAULT '{}',
  -- `since_ms` of the last fault of each GPU that an admin has cleared. The spec names it while the node still states it.
  ADD COLUMN cleared_faults jsonb NOT NULL DEFAULT '{}';

ALTER TABLE allocations
  -- From the node's signed report. NULL: it was not handed over, or that was before this column.
  ADD COLUMN handed_over_at timestamptz,
  -- When its devices were of no use after that: `[[DEVICE, FROM_MS, UNTIL_MS], ...]`.
  ADD COLUMN outages jsonb NOT NULL DEFAULT '[]',
  -- The last reason for which it has waited.
  ADD COLUMN waited_for text COLLATE "C" NOT NULL DEFAULT '';

-- The times that it had before it was cancelled or ended early. NULL: it was not.
ALTER TABLE bookings ADD COLUMN booked_from timestamptz, ADD COLUMN booked_until timestamptz;
