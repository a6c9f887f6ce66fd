"""OpenStack's own conformance tests, run by customers. tempest.toml names what we lack.

Excluded tests run too and must fail for the reason given, so that an exclusion neither hides a bug nor outlives its
cause. `pytest -s` shows the counts.
"""

import configparser
import json
import re
import tomllib
from collections import Counter
from fnmatch import fnmatch
from pathlib import Path

import pytest

from bettercompute.openstack import external_network
from bettercompute.openstack.images import image_id
from tests.openstack.real import CUSTOMER, GIB, POOL, need, real  # noqa: F401 - a fixture

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
PYTHON = HERE.parents[1] / "build/openstack/bin/python"
LACKS = tomllib.loads((HERE / "tempest.toml").read_text())
PARTS = {
    "flavors-and-key-pairs": r"compute\.(flavors|keypairs)\.",
    "server-lists": r"compute\.servers\.test_(create|delete|list)_",
    "servers": r"compute\.servers\.test_(?!create_|delete_|list_|server_actions\.)",
    "server-actions": r"compute\.servers\.test_server_actions\.",
    "security-groups": r"compute\.security_groups\.|network\.test_security_groups",
    "networks": r"network\.test_(networks|tags)",
    "ports": r"network\.test_(ports|allowed_address)",
    "routers": r"network\.test_routers",
    "floating-ips": r"compute\.floating_ips\.|network\.test_floating_ips",
    "quotas": r"compute\.(limits|test_quotas)\.",
    "volumes": r"(compute\.volumes|volume)\.",
}


def accounts(provider):
    """Return another customer, whom Tempest takes as `alt` because it comes first, a member and a reader."""
    for size in (1, 2):
        sizes = {"vcpus": size, "memory_bytes": size * GIB, "disk_bytes": size * GIB}
        provider.post(
            "/v1/plans", {"name": f"pooled-{size}", **sizes, "pool": POOL, "network": "internet", "monthly": "5"}
        )
    terms = {"plans": ["pooled-1", "pooled-2"], "quotas": {"addresses": 40, "floating": 10, "networks": 30}}
    provider.post("/v1/customers", {"name": "zeta", **terms})
    provider.patch(f"/v1/customers/{CUSTOMER}", terms)
    found = []
    for owner, role, roles in (
        ("zeta", "operator", []),
        (CUSTOMER, "operator", ["member"]),
        (CUSTOMER, "viewer", ["reader"]),
    ):
        name = f"{owner}-{role}"
        token = provider.post("/v1/api-tokens", {"name": name, "role": role, "owner": owner, "self_service": True})
        found.append({"username": name, "project_name": owner, "password": token["token"], "roles": roles})
    return found


def switched_off(key):
    return {name: False for lack in LACKS.values() for name in lack.get(key, ())}


@pytest.fixture(scope="module")
def settings(real):  # noqa: F811 - a fixture
    """Return the folder with tempest.conf."""
    provider, folder = real.stack.client, real.home
    other = {"name": "other", "url": "https://images.invalid/other", "sha256": "1" * 64, "format": "qcow2"}
    provider.post("/v1/images", other)
    (folder / "accounts.yaml").write_text(json.dumps(accounts(provider)))
    config = configparser.ConfigParser()
    config.read_dict(
        {
            "DEFAULT": {"log_file": folder / "tempest.log"},
            "oslo_concurrency": {"lock_path": folder / "locks"},
            "auth": {"use_dynamic_credentials": False, "test_accounts_file": folder / "accounts.yaml"},
            "identity": {"uri_v3": f"{real.stack.ready['api']}/openstack/identity/v3", "region": "main"},
            "service_available": {"neutron": True, "cinder": True, "swift": False},
            "volume": {"catalog_type": "volumev3", "build_timeout": 120},
            "volume-feature-enabled": {"extend_attached_volume": True} | switched_off("volume_switches"),
            "network-feature-enabled": switched_off("network_switches"),
            "network": {"public_network_id": external_network.ID, "floating_network_name": external_network.NAME},
            # The reader does all the reading.
            "enforce_scope": {"nova": True, "neutron": True, "cinder": True},
            "compute": {
                "image_ref": image_id("demo"),
                "image_ref_alt": image_id("other"),
                "flavor_ref": "pooled-1",
                "flavor_ref_alt": "pooled-2",
                "fixed_network_name": "public",
                "build_timeout": 120,
                "build_interval": 1,
            },
            "compute-feature-enabled": {"resize": True} | switched_off("switches"),
            "validation": {"run_validation": False},
        }
    )
    with (folder / "tempest.conf").open("w") as file:
        config.write(file)
    return folder


def verdict(name, outcome, text):
    """Return how a test counts, or None if nothing in tempest.toml explains its outcome."""
    if outcome == "skipped":
        is_named = any(re.search(reason, text) for lack in LACKS.values() for reason in lack.get("skips", ()))
        return "skipped" if is_named else None
    for lack in LACKS.values():
        if any(fnmatch(name, pattern) for pattern in lack.get("tests", ())):
            # A negative test of a route that we lack may pass, which proves nothing.
            return "excluded" if outcome != "failed" or re.search(lack["fails_with"], text) else None
    return "passed" if outcome == "passed" else None


@pytest.mark.parametrize("part", PARTS)
def test_tempest_passes_but_for_what_we_lack(real, settings, part):  # noqa: F811 - a fixture
    report = settings / f"{part}.json"
    left_out = [pattern for lack in LACKS.values() if not lack.get("run", True) for pattern in lack["tests"]]
    runner = (need(PYTHON), "-I", HERE / "tempest_runner.py")
    environment = {"TEMPEST_CONFIG_DIR": str(settings)}
    if part == "security-groups":
        # One switch covers IPv6 subnets, which we lack, and IPv6 rules, which we have.
        environment["OS_NETWORK-FEATURE-ENABLED__IPV6"] = "true"
    real.run(*runner, PARTS[part], report, *left_out, env=environment)
    everything = json.loads(report.read_text())
    assert all(sum(bool(re.match(one, name)) for one in PARTS.values()) == 1 for name in everything)
    outcomes = {name: found for name, found in everything.items() if re.match(PARTS[part], name)}
    verdicts = {name: verdict(name, *found) for name, found in outcomes.items()}
    print(part, dict(Counter(verdicts.values())))  # noqa: T201 - the counts

    faults = [f"{name} {': '.join(outcomes[name])}" for name in outcomes if verdicts[name] is None]
    for pattern in (pattern for lack in LACKS.values() for pattern in lack.get("tests", ())):
        matched = [name for name in everything if fnmatch(name, pattern)]
        if all(name in outcomes and outcomes[name][0] in {"passed", "skipped"} for name in matched):
            faults.append(f"{pattern} matches no test that fails: remove it from tempest.toml")
    if faults:
        pytest.fail("\n\n".join(faults), pytrace=False)
    assert "passed" in verdicts.values()
