-- Receivers of events. The URL and the signing secret of each are sealed in `secrets`.
CREATE TABLE webhooks (
  webhook_id         text COLLATE "C" PRIMARY KEY,
  name               text COLLATE "C" NOT NULL UNIQUE,
  origin             text NOT NULL,
  events             text[] NOT NULL,
  format             text NOT NULL CHECK (format IN ('json', 'slack')),
  paused_reason      text,
  -- Rises with each change by an administrator, upon which the sender starts again.
  revision           bigint NOT NULL DEFAULT 1,
  created_at         timestamptz NOT NULL DEFAULT compute_now(),
  created_by         text COLLATE "C" NOT NULL,
  -- Everybody who has added or changed it. Revoking one of them pauses it.
  editors            text[] NOT NULL,
  secret_created_at  timestamptz NOT NULL DEFAULT compute_now(),
  -- The cursor: a position in `outbox`.
  position           bigint NOT NULL,
  delivered          bigint NOT NULL DEFAULT 0,
  delivered_at       timestamptz,
  failed_position    bigint,
  error              text,
  attempts           integer NOT NULL DEFAULT 0,
  failing_since      timestamptz,
  next_attempt_at    timestamptz,
  gap_after          bigint,
  gap_first_position bigint,
  gap_at             timestamptz,
  CHECK (num_nulls(failed_position, error, nullif(attempts, 0), failing_since, next_attempt_at) IN (0, 5)),
  CHECK (num_nulls(gap_after, gap_first_position, gap_at) IN (0, 3))
);
