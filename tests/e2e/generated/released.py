"""Uses a package that was generated from the document of a release. Prints what it saw as JSON."""

import importlib
import inspect
import json
import os
import pkgutil
import sys

import generated_client
from generated_client.api.commands import run_v1_commands_post
from generated_client.api.tokens import create_v1_tokens_post, revoke_v1_tokens_token_id_delete
from generated_client.models import RunRequest, TokenRequest

api = generated_client.AuthenticatedClient(os.environ["BETTER_COMPUTE_API"], token=os.environ["BETTER_COMPUTE_TOKEN"])

run = run_v1_commands_post.sync(client=api, body=RunRequest(kind="inventory.refresh", nodes=["node-1"]))
token = create_v1_tokens_post.sync(client=api, body=TokenRequest(uses=2))
statuses = {"revoke": revoke_v1_tokens_token_id_delete.sync_detailed(token.token_id, client=api).status_code}

# Every GET whose path these fill. The client parses each answer into its models, and raises if it cannot.
known = {"client": api, "node_id": "node-1", "batch_id": run.batch_id, "command_id": run.commands[0].id}
for module in pkgutil.walk_packages(generated_client.api.__path__, "generated_client.api."):
    if module.name.endswith("_get") and "tunnel_get" not in module.name:
        call = importlib.import_module(module.name).sync_detailed
        needed = {name for name, one in inspect.signature(call).parameters.items() if one.default is one.empty}
        if needed <= known.keys():
            statuses[module.name.rpartition(".")[2]] = call(**{name: known[name] for name in needed}).status_code
json.dump(statuses, sys.stdout)
