-- The fixed search path keeps a gateway from hiding `pg_roles` behind a temporary table of that name.
CREATE OR REPLACE FUNCTION operators_alone() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF EXISTS (SELECT FROM pg_roles g, pg_roles me
              WHERE g.rolname = 'better_compute_gateway' AND me.rolname = current_user AND NOT me.rolsuper
                AND pg_has_role(me.oid, g.oid, 'USAGE')) THEN
    RAISE EXCEPTION 'this row of % is not a gateway''s to change', TG_TABLE_NAME USING ERRCODE = 'insufficient_privilege';
  END IF;
  RETURN CASE TG_OP WHEN 'DELETE' THEN OLD ELSE NEW END;
END $$;

-- A worker verifies the result of a finished command once. A result that was replaced later would keep that verdict.
CREATE TRIGGER commands_result_stays AFTER UPDATE OF state, result, update_signature ON commands FOR EACH ROW
  WHEN (OLD.state >= 5) EXECUTE FUNCTION operators_alone();

-- A later time would make the certificate's signatures valid again, and an earlier one would hide the revocation from
-- gateways that read only the recent ones.
CREATE TRIGGER node_certs_revocation_time_stays AFTER UPDATE OF revoked_at ON node_certs FOR EACH ROW
  WHEN (OLD.revoked_at <> NEW.revoked_at) EXECUTE FUNCTION operators_alone();
