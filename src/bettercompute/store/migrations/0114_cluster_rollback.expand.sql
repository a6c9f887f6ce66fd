-- Whether the rollback of a cluster also ends its booking.

ALTER TABLE clusters ADD COLUMN end_booking_on_failure boolean NOT NULL DEFAULT false;
