"""Where the pages of earlier releases are. Their programs print these paths, and other sites link to them.

`make site` writes a redirecting page for each. In a checkout, look the path up in the table.
"""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from pathlib import Path

# Paths below docs/, old to new. A folder stands for all of its pages, and a new page may have a row of its own.
MOVED: Mapping[str, str] = {
    "access.md": "operate/access.md",
    "adding-a-kind.md": "internals/extending.md",
    "adding-a-machine.md": "install/adding-a-machine.md",
    "api.md": "integrate/api.md",
    "approvals.md": "operate/approvals.md",
    "architecture.md": "internals/architecture.md",
    "backups.md": "vms/backups.md",
    "bmc.md": "metal/bmc.md",
    "bookings.md": "gpus/bookings.md",
    "capacity.md": "vms/capacity.md",
    "client.md": "integrate/client.md",
    "commands.md": "fleet/commands.md",
    "concepts.md": "start/concepts.md",
    "console.md": "start/console.md",
    "customers.md": "vms/customers.md",
    "customers/billing-recovery.md": "operate/recovery.md",
    "customers/for-customers.md": "guide/account.md",
    "customers/paid-changes.md": "customers/shop.md",
    "customers/shop-billing.md": "customers/shop.md",
    "customers/terraform.md": "guide/terraform.md",
    "daemon.md": "install/daemon.md",
    "decisions/": "internals/architecture.md",
    "delivery.md": "internals/delivery.md",
    "desired-state.md": "fleet/desired-state.md",
    "drivers.md": "integrate/drivers.md",
    "extending.md": "internals/extending.md",
    "files.md": "fleet/files.md",
    "gateway.md": "internals/gateway.md",
    "gpu-nodes.md": "gpus/gpu-nodes.md",
    "high-availability.md": "install/high-availability.md",
    "hosts.md": "vms/hosts.md",
    "install.md": "install/install.md",
    "instance-states.md": "vms/instance-states.md",
    "instances.md": "vms/instances.md",
    "integrations.md": "integrate/integrations.md",
    "inventory.md": "fleet/inventory.md",
    "joining.md": "install/joining.md",
    "kill-switch.md": "operate/kill-switch.md",
    "login.md": "fleet/login.md",
    "map.md": "reference/map.md",
    "metal.md": "metal/metal.md",
    "monitoring.md": "operate/monitoring.md",
    "moves.md": "vms/moves.md",
    "mutation.md": "internals/testing.md",
    "networks.md": "vms/networks.md",
    "operate/interruptions.md": "reference/interruptions.md",
    "operations.md": "operate/operations.md",
    "performance.md": "operate/performance.md",
    "protocol-commands.md": "internals/protocol-commands.md",
    "protocol-joining.md": "internals/protocol-joining.md",
    "protocol-tunnels.md": "internals/protocol-tunnels.md",
    "protocol.md": "internals/protocol.md",
    "proxies.md": "install/proxies.md",
    "quickstart.md": "start/quickstart.md",
    "requirements.md": "install/requirements.md",
    "rollouts.md": "fleet/rollouts.md",
    "rotation.md": "operate/rotation.md",
    "scripts.md": "fleet/scripts.md",
    "secrets.md": "fleet/secrets.md",
    "security.md": "operate/security.md",
    "sessions.md": "internals/sessions.md",
    "simulator.md": "internals/testing.md",
    "single-sign-on.md": "install/single-sign-on.md",
    "site-agent.md": "metal/site-agent.md",
    "states/": "reference/states.md",
    "storage/migrate.md": "vms/moves.md",
    "storage/pooled-backups.md": "vms/backups.md",
    "switches.md": "metal/switches.md",
    "tenants.md": "metal/tenants.md",
    "testing.md": "internals/testing.md",
    "transport.md": "internals/protocol.md",
    "tunnels.md": "fleet/tunnels.md",
    "upgrades.md": "install/upgrades.md",
    "vms/backup-plans.md": "vms/backups.md",
    "vms/database-restore.md": "operate/recovery.md",
    "vms/first-address.md": "vms/networks.md",
    "vms/import-nics.md": "vms/importing.md",
    "vms/keep-addresses.md": "vms/importing.md",
    "vms/live-moves.md": "vms/moves.md",
    "vms/named-firewalls.md": "vms/firewall.md",
    "webhooks.md": "integrate/webhooks.md",
    "wiping.md": "metal/wiping.md",
}

# The pages of each release, and so those for which a folder stands.
_RELEASED = Path(__file__).parents[1] / "tests/released/pages"

_PAGE = """<!doctype html>
<meta charset="utf-8">
<title>This page has moved</title>
<link rel="canonical" href="{url}">
<script>location.replace("{url}" + location.hash)</script>
<meta http-equiv="refresh" content="0; url={url}">
<p>This page has moved to <a href="{url}">{url}</a>.</p>
"""


def present(page: str) -> str:
    """Return the path that a page has today."""
    moved = MOVED.get(page) or MOVED.get(f"{posixpath.dirname(page)}/")
    return present(moved) if moved else page


def write(site: Path) -> None:
    """Write a redirecting page into the built site for each row. A folder gets an index page."""
    released = (page for path in _RELEASED.glob("*.txt") for page in path.read_text(encoding="utf-8").split())
    for old in {*MOVED, *(page for page in released if present(page) != page)}:
        name = f"{old}index.html" if old.endswith("/") else _html(old)
        url = posixpath.relpath(_html(present(old)), posixpath.dirname(name) or ".")
        (site / name).parent.mkdir(parents=True, exist_ok=True)
        (site / name).write_text(_PAGE.format(url=url), encoding="utf-8")


def _html(page: str) -> str:
    return f"{page.removesuffix('.md')}.html"
