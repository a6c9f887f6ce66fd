"""Nodes as a dynamic inventory of Ansible, which reaches them through tunnels. See docs/integrate/integrations.md."""

from __future__ import annotations

import argparse
import re
import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from bettercompute.cli import output, ssh
from bettercompute.cli.ca_file import chosen_ca_file

__all__ = ["inventory"]

# The settings of ssh belong to this group and not to `all`, which also has the hosts of the user's other inventories.
_FLEET_GROUP: Final = "better_compute"
# A node with one of these ids is renamed. Otherwise it would get the tasks that a play delegates to localhost,
# or clash with one of Ansible's built-in groups.
_RESERVED: Final = frozenset({"localhost", "127.0.0.1", "all", "ungrouped"})
_INVALID_IN_GROUP_NAME: Final = re.compile(r"[^A-Za-z0-9_]")


def inventory(nodes: Iterable[Mapping[str, Any]], *, api: str | None) -> dict[str, Any]:
    """Return what an inventory script prints for `--list`."""
    hosts: dict[str, Any] = {}
    # The hosts of each group, as an ordered set.
    members: dict[str, dict[str, None]] = defaultdict(dict)
    # The `key=value` pairs behind each group. There are several if they differ only in characters that become `_`.
    pairs_by_group: dict[str, set[str]] = defaultdict(set)
    for node in nodes:
        # No node id has an underscore, so the suffixed name cannot collide.
        name = node["node_id"] + ("_node" if node["node_id"] in _RESERVED else "")
        hosts[name] = _variables(node)
        for group, pair in _groups(node):
            members[group][name] = None
            pairs_by_group[group].add(pair)
    for group, pairs in sorted(pairs_by_group.items()):
        if len(pairs) > 1:
            output.note(f"the group {group} mixes {' and '.join(sorted(pairs))}: rename one to tell them apart")
    return {
        _FLEET_GROUP: {"hosts": list(hosts), "vars": _marked_unsafe(_connection(api))},
        **{group: {"hosts": list(names)} for group, names in sorted(members.items())},
        "_meta": {"hostvars": _marked_unsafe(hosts)},
    }


def _groups(node: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the name of each group of a node, with the `key=value` pair from which the name is made."""
    named = [(f"{field}_{node[field]}", f"{field}={node[field]}") for field in ("site", "role", "state")]
    for key, value in _labels(node).items():
        named.append((f"label_{key}_{value}" if value else f"label_{key}", f"{key}={value}"))
    return ((_INVALID_IN_GROUP_NAME.sub("_", name), pair) for name, pair in named)


def _labels(node: Mapping[str, Any]) -> dict[str, str]:
    return {label["key"]: label["value"] for label in node["labels"]}


def _variables(node: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "ansible_host": node["node_id"] + ssh.SUFFIX,
        **{f"bc_{field}": node[field] for field in ("node_id", "site", "role", "state")},
        "bc_labels": _labels(node),
        "bc_host": node.get("host") or {},
    }


def _connection(api: str | None) -> dict[str, str]:
    proxy = ssh.proxy_command(argparse.Namespace(api=api, ca_file=chosen_ca_file(), why=""), "ssh")
    options = ["-o", f"ProxyCommand={proxy} %n", "-o", f"StrictHostKeyChecking={ssh.HOST_KEY_CHECKING}"]
    return {"ansible_connection": "ssh", "ansible_ssh_common_args": shlex.join(options)}


def _marked_unsafe(value: Any) -> Any:
    """Mark strings so that Ansible does not evaluate them as Jinja templates.

    A node chooses its own host name, and a template in that name could run programs on the operator's machine.
    """
    if isinstance(value, Mapping):
        return {key: _marked_unsafe(item) for key, item in value.items()}
    return {"__ansible_unsafe": value} if isinstance(value, str) and "{" in value else value
