-- Whether OpenStack's API lists the region among this customer's zones, as 0.4.0 did. Later releases insert false.
ALTER TABLE customers ADD COLUMN lists_region boolean NOT NULL DEFAULT true;
