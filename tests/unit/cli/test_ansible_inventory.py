"""The groups and variables of `nodes list --ansible`. tests/e2e/test_integrations.py gives them to Ansible."""

from __future__ import annotations

import shlex

from bettercompute.cli.ansible_inventory import inventory


def node(node_id, **labels):
    listed = [{"key": key, "value": value} for key, value in labels.items()]
    return {"node_id": node_id, "site": "fra-1", "role": "node", "state": "connected", "labels": listed, "host": None}


def test_sites_and_labels_become_groups_with_names_that_ansible_takes(capsys):
    found = inventory([node("a", rack="r-7", spare=""), node("b", rack="r.7"), node("localhost")], api=None)
    assert {name: group["hosts"] for name, group in found.items() if name.startswith(("site", "label"))} == {
        "site_fra_1": ["a", "b", "localhost_node"],
        "label_rack_r_7": ["a", "b"],
        "label_spare": ["a"],
    }
    assert "label_rack_r_7 mixes rack=r-7 and rack=r.7" in capsys.readouterr().err
    assert found["_meta"]["hostvars"]["localhost_node"]["ansible_host"] == "localhost.bc"


def test_an_address_stays_one_word_for_jinja_ssh_and_the_shell():
    api = "https://compute.example.com/a b'%h/{{7}}"
    arguments = inventory([], api=api)["better_compute"]["vars"]["ansible_ssh_common_args"]["__ansible_unsafe"]
    proxy = shlex.split(arguments)[1].removeprefix("ProxyCommand=")
    assert shlex.split(proxy)[-3:] == ["--api", api.replace("%", "%%"), "%n"]
