"""`better-compute dev --showcase`: a provider with a brand and plans, and one of its customers.

The tutorials run on the same development installation, so the sample data avoids the names that they use.
"""

from __future__ import annotations

from itertools import cycle
from pathlib import Path
from typing import Final

from bettercompute.cli.client import ApiClient, path_of

__all__: list[str] = []

# The site of each node, by node id. Nodes that are not listed are in the site `default`.
SITES: Final = {"node-3": "ams"}

_CUSTOMER: Final = "example-studio"
_TOKEN_NAME: Final = "demo-visitor"  # noqa: S105 - the token's name
_GIB: Final = 1 << 30
_LOGO: Final = """<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32">
<rect width="32" height="32" rx="8" fill="#4f46e5"/>
<path d="M10.5 22.5a4.5 4.5 0 0 1-.6-8.96 6.2 6.2 0 0 1 12.06.98A4 4 0 0 1 22 22.5z" fill="#fff"/></svg>"""
_PRICES: Final = {"volume_gib": "0.04", "snapshot_gib": "0.02", "backup_gib": "0.01", "address": "1", "traffic_tb": "1"}
_LOCATIONS: Final = {"default": "Frankfurt", "ams": "Amsterdam"}
# Each image's name, title and default user.
_IMAGES: Final = (
    ("debian", "Debian 13", "debian"),
    ("ubuntu", "Ubuntu 24.04", "ubuntu"),
    ("almalinux", "AlmaLinux 10", "almalinux"),
)
# Each plan's name, vCPUs, hourly price and monthly price. Memory, disk and traffic scale with the vCPUs.
_PLANS: Final = (("starter", 1, "0.008", "5"), ("standard", 2, "0.016", "10"), ("pro", 4, "0.032", "20"))
_QUOTAS: Final = {
    "instances": 10,
    "disk_bytes": 1024 * _GIB,
    "backups": 20,
    "snapshots": 10,
    "networks": 3,
    "floating": 3,
}
# Each VM's name, plan, image and value of the label `env`.
_SERVERS: Final = (
    ("staging", "starter", "ubuntu", "staging"),
    ("database", "standard", "debian", "production"),
    ("website", "starter", "debian", "production"),
)


def write_sample_brand(folder: Path) -> dict[str, str]:
    """Write a logo into `folder`, and return the configuration section `[brand]` that refers to it."""
    logo = folder / "logo.svg"
    logo.write_text(_LOGO, encoding="utf-8")
    return {
        "name": "Example Cloud",
        "logo": str(logo),
        "color": "#4f46e5",
        "shop_url": "https://example.com/account",
        "support_url": "https://example.com/support",
    }


def create_sample_data(client: ApiClient) -> None:
    """Add plans, and a customer with servers, unless customers or plans already exist. Does not wait."""
    if any(client.pages("/v1/customers")) or any(client.pages("/v1/plans")):
        return
    _add_offer(client)
    client.post("/v1/customers", {"name": _CUSTOMER, "plans": [plan[0] for plan in _PLANS], "quotas": _QUOTAS})
    sites = [location["site"] for location in client.pages("/v1/locations") if location["plans"]]
    for (name, plan, image, stage), site in zip(_SERVERS, cycle(sites)):
        order = {"name": name, "plan": plan, "image": image, "site": site, "labels": {"env": stage}}
        client.post("/v1/instances", order | {"owner": _CUSTOMER})


def customer_portal_link(client: ApiClient) -> str | None:
    """Return a link into the customer's portal. It carries an API token: a sign-in link works only once."""
    if not any(customer["name"] == _CUSTOMER for customer in client.pages("/v1/customers")):
        return None
    # A token's value is shown only when it is created, so the token of an earlier run must be replaced.
    if any(token["name"] == _TOKEN_NAME and not token["revoked_at"] for token in client.get("/v1/api-tokens")):
        client.delete(path_of("api-tokens", _TOKEN_NAME))
    created = client.post(
        "/v1/api-tokens", {"name": _TOKEN_NAME, "role": "operator", "owner": _CUSTOMER, "self_service": True}
    )
    return f"{client.address}/portal/#token={created['token']}"


def _add_offer(client: ApiClient) -> None:
    """Add what the provider sells: prices, locations, a network, a backup plan, images and plans."""
    client.patch("/v1/prices", _PRICES)
    for site, title in _LOCATIONS.items():
        client.put(path_of("locations", site), {"title": title})
    client.post("/v1/networks", {"name": "internet", "ranges": ["198.51.100.0/24", "2001:db8:de::/48"]})
    client.post("/v1/backup-plans", {"name": "daily", "at": "02:00 UTC", "keep_daily": 7})
    for name, title, user in _IMAGES:
        # Simulated hosts download nothing.
        file = {"url": f"https://simulated.invalid/{name}", "sha256": "0" * 64, "format": "qcow2"}
        client.post("/v1/images", file | {"name": name, "title": title, "default_user": user})
    for name, vcpus, hourly, monthly in _PLANS:
        sizes = {"vcpus": vcpus, "memory_bytes": 2 * vcpus * _GIB, "disk_bytes": 40 * vcpus * _GIB}
        features = {"network": "internet", "traffic_bytes": 2 * vcpus * 10**12, "optional_backup_plan": "daily"}
        prices = {"hourly": hourly, "monthly": monthly, "backups_monthly": str(vcpus)}
        client.post("/v1/plans", {"name": name, **sizes, **features, **prices})
