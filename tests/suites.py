"""Which files `make test` runs and which `make test-system`. Each file is in exactly one of the two."""

from __future__ import annotations

import argparse
import re
from collections.abc import Container, Iterable
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
SLICES = 10
# `make test` has five minutes on two cores. It runs every file that is not named here, or below a folder named here.
SYSTEM = {
    TESTS / name
    for name in (
        "backups",
        "ceph",
        "e2e",
        "high_availability",
        "hosts",
        "images",
        "instances",
        "kills",
        "migration",
        "network",
        "storage",
        "tpm",
        # These check the repository and the test tools, not the product.
        "tidy",
        "unit/test_former_names.py",
        "unit/test_released_interfaces.py",
        "unit/testing",
        # These start programs or several servers.
        "contract/gateway",
        "openstack/test_tofu.py",
        "unit/api/test_scripts.py",
        "unit/api/test_single_sign_on.py",
        "unit/api/test_tunnels.py",
        "unit/daemon/instances/migration/test_moving.py",
        "unit/api/test_webhooks.py",
        "unit/cli/test_copy.py",
        "unit/cli/test_copy_resuming.py",
        "unit/cli/test_copy_targets.py",
        "unit/cli/test_exec.py",
        "unit/cli/test_forward.py",
        "unit/cli/test_late.py",
        "unit/cli/test_secret_input.py",
        "unit/cli/test_sim.py",
        "unit/cli/test_unsent_input.py",
        "unit/daemon/site/test_bmc.py",
        "unit/daemon/site/test_boot_cache.py",
        "unit/daemon/test_deploy_image.py",
        "unit/daemon/test_diag_dcgm.py",
        "unit/daemon/test_disk_wipe.py",
        "unit/daemon/test_journal_faults.py",
        "unit/daemon/test_logs_collect.py",
        "unit/daemon/test_programs.py",
        "unit/daemon/test_silent_forkserver.py",
        "unit/daemon/test_tunnel_programs.py",
        "unit/daemon/test_units.py",
        "unit/pki/test_other_implementation.py",
        "unit/server/test_backup.py",
        "unit/server/test_backup_worth.py",
        "unit/store/test_connecting.py",
        "unit/store/test_embedded.py",
        "unit/store/test_embedded_keeper.py",
        "unit/test_shell_forms.py",
        # These cut the power at every write, or search through attacks, faults, races and versions.
        "fuzz",
        "security",
        "sim/test_addresses.py",
        "sim/test_herd.py",
        "sim/test_instances.py",
        "sim/test_live_moves.py",
        "sim/test_seeds.py",
        "unit/api/test_foreign_text.py",
        "unit/api/test_machines.py",
        "unit/controllers/test_machine_rollouts.py",
        "unit/controllers/test_tenants.py",
        "unit/daemon/test_identity.py",
        "unit/services/test_bcd_joins.py",
        "unit/services/test_rotation_files.py",
        "unit/session/test_conversation_properties.py",
        "unit/transport/test_h2_abuse.py",
        # These take over ten seconds each. The smoke tests try their capabilities once.
        "sim/test_rollouts.py",
        "unit/api/test_command_line.py",
        "unit/api/test_document.py",
        "unit/api/test_machine_bmcs.py",
        "unit/api/test_nodes_and_tokens.py",
        "unit/api/test_occupancy.py",
        "unit/api/test_route_access.py",
        "unit/api/test_selector_keys.py",
        "unit/cli/test_grammar.py",
        "unit/controllers/test_machine_checks.py",
        "unit/controllers/test_machine_disks.py",
        "unit/controllers/test_rollouts.py",
        "unit/controllers/test_switch_ports.py",
        "unit/daemon/inventory/test_collection.py",
        "unit/daemon/site/test_bmc_quirks.py",
        "unit/daemon/site/test_slow_bmcs.py",
        "unit/daemon/test_tunnels.py",
        "unit/gateway/test_http_entrance.py",
        "unit/protocol/test_tunnel_requests.py",
        "unit/server/test_internal_services.py",
        "unit/services/test_challenged.py",
        "unit/services/test_join.py",
        "unit/services/test_x509pop.py",
        # So do these. `make test` keeps the OpenStack API's servers, networks and refusals.
        "openstack/test_block_devices.py",
        "openstack/test_bound_floating_ips.py",
        "openstack/test_floating_ips.py",
        "openstack/test_images.py",
        "openstack/test_no_replacement.py",
        "openstack/test_provider_expectations.py",
        "openstack/test_routers.py",
        "openstack/test_security_groups.py",
        "openstack/test_volumes.py",
    )
}


def suite_of(path: Path) -> str:
    """Return the suite that a test file belongs to."""
    return "quick" if SYSTEM.isdisjoint((path, *path.parents)) else "system"


def long_unless(cases: Iterable[str], in_every_run: Container[str]) -> list[object]:
    """Return a test's parameters, of which only those `in_every_run` are not left to `make test-long`."""
    return [pytest.param(case, marks=() if case in in_every_run else pytest.mark.long) for case in cases]


def parse_slice(text: str) -> tuple[int, int]:
    """Return the number of a slice, and how many slices there are."""
    if found := re.fullmatch(r"([0-9]+)(?:/([0-9]+))?", text):
        number, count = int(found[1]), int(found[2] or SLICES)
        if 1 <= number <= count:
            return number, count
    raise argparse.ArgumentTypeError(f"{text!r} is no slice: write 2/4 for the second of four, or 1 to {SLICES}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=("quick", "system"), help="run only the files of `make test` or `test-system`")
    parser.addoption(
        "--slice", type=parse_slice, metavar="K[/N]", help="run this part of a suite, or of the long tests"
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the files of the other suite. A marker would cost every worker their import."""
    wanted = config.getoption("suite")
    if wanted and collection_path.match("test_*.py") and suite_of(collection_path) != wanted:
        return True
    return None


def left_out(config: pytest.Config) -> list[str]:
    """Return the lines that say what this run did not collect."""
    if config.getoption("suite") != "quick":
        return []
    count = sum(suite_of(path) == "system" for path in TESTS.rglob("test_*.py"))
    return [f"not run: the {count} files of `make test-system` (processes, kills, browser, hosts, attacks, lint)"]
