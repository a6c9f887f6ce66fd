"""What the dry run of a drain prints. The test plays the hosts."""

from bettercompute.cli.drain_plans import print_forecast
from bettercompute.text.quantities import format_size
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


async def test_a_dry_run_says_how_much_of_its_sizes_is_snapshots(shop, hosts, capsys):
    async def dry_run():
        forecast = await shop.ask("POST", "capacity/drain", {"node_id": "h1", "live": False, "dry_run": True})
        print_forecast(forecast)
        return forecast["instances"][0]["disk_bytes"], " ".join(capsys.readouterr().out.split())

    disk_bytes, printed = await dry_run()
    assert "snapshot" not in printed
    await shop.ask("PATCH", "customers/acme", {"quotas": {"snapshots": 1}})
    await shop.ask("POST", "instances/web/snapshots", {})
    await hosts.sign("h1")
    total_bytes, printed = await dry_run()
    assert total_bytes == 2 * disk_bytes
    assert f"include snapshots, each as large as its VM's disks: {format_size(disk_bytes)} of web." in printed
