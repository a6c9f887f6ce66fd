"""Which host a failover chooses for a VM with a spread group or a selector."""

import pytest

from tests.instances.hosting_site import until
from tests.storage.bench import quick_fences, storage, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


@pytest.mark.long
async def test_a_failover_keeps_groups_and_selectors_unless_the_vm_would_stay_down(storage):
    await storage.add_pool(hosts=("h1", "h2", "h3"), failover=True)
    for node_id, labels in {"h1": {"rack": "7", "row": "1"}, "h3": {"rack": "7"}}.items():
        await storage.ask("PATCH", f"nodes/{node_id}/labels", {"set": labels})
    await storage.create("big", node_id="h3", memory_bytes=8 << 30)  # free memory alone would choose h2
    vms = {}
    for group, others in {"pair": ["h2"], "trio": ["h2", "h3"]}.items():
        await storage.ask("POST", "spread-groups", {"name": group})
        vms[group] = await storage.create(group, pool="fast", node_id="h1", spread_group=group)
        for node_id in others:
            await storage.create(f"{group}-{node_id}", node_id=node_id, spread_group=group)
    for name, selector in {"rack": "rack=7", "row": "row=1"}.items():
        vms[name] = await storage.create(name, pool="fast", node_id="h1", selector=selector)
    await storage.kill("h1")

    async def have_left():
        storage.pass_time(31)
        return all(one["node_id"] != "h1" for one in (await storage.listed()).values())

    await until(have_left)
    hosts = {name: (await storage.becomes(vm, "running"))["node_id"] for name, vm in vms.items()}
    assert hosts == {"pair": "h3", "trio": "h2", "rack": "h3", "row": "h2"}
    groups = (await storage.ask("GET", "spread-groups"))["items"]
    assert {one["name"]: one["spread"] for one in groups} == {"pair": True, "trio": False}
