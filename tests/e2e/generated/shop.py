"""Uses the package that openapi-python-client has generated. Prints what it saw as JSON."""

import json
import os
import sys

from generated_client import AuthenticatedClient
from generated_client.api.instances import create_instance, delete_instance, get_instance, list_instances
from generated_client.models import InstanceRequest

api = AuthenticatedClient(os.environ["BETTER_COMPUTE_API"], token=os.environ["BETTER_COMPUTE_TOKEN"])
stranger = AuthenticatedClient(os.environ["BETTER_COMPUTE_API"], token="wrong")

request = InstanceRequest(name="python", image="demo")
made, again = (create_instance.sync(client=api, body=request, idempotency_key="order-python") for _ in range(2))
deleted = delete_instance.sync(made.instance_id, client=api)
refusals = [
    list_instances.sync(client=stranger),
    get_instance.sync("nobody", client=api),
    create_instance.sync(client=api, body=InstanceRequest(name="x" * 5000, image="demo")),
]
seen = {
    "made": [made.instance_id, again.instance_id, deleted.instance_id],
    "refusals": [[problem.status, problem.reason] for problem in refusals],
}
json.dump(seen, sys.stdout)
