-- The evidence of each rollback that the control plane has noticed by itself. See store/rollbacks.py.
CREATE TABLE rollbacks (
  evidence   text PRIMARY KEY,
  noticed_at timestamptz NOT NULL DEFAULT compute_now()
);
