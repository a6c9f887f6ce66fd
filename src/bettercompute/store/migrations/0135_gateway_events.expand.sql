-- Shops act on events, which webhooks sign. A gateway may publish only those about sessions and commands.
CREATE TRIGGER outbox_gateway_types AFTER INSERT ON outbox FOR EACH ROW
  WHEN (NEW.type NOT IN ('command.finished', 'node.connected', 'node.disconnected', 'security.node.duplicate-session',
                         'security.node.quarantined', 'security.node.superseded-certificate'))
  EXECUTE FUNCTION operators_alone();
