# Lint and breaking-change rules of proto/. Run by tests/tidy/test_proto.py, offline.
version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
    - COMMENTS
  except:
    # The services are named by what they are, AgentGateway and DriverPlugin.
    - SERVICE_SUFFIX
    # Session and Tunnel exchange frames, not requests and responses, and Tunnel has the same frames both ways.
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
breaking:
  use:
    - FILE
