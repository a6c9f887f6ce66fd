"""The application layer: the operations that the API, the controllers and the gateways call."""
