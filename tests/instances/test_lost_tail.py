"""A promoted standby lacks the last order, and nobody tells the control plane."""

from tests.e2e.in_process import in_process_site
from tests.instances.hosting_site import hosting, until

__all__ = ["hosting", "in_process_site"]  # fixtures


async def test_an_address_of_the_lost_tail_is_not_sold_again_and_sales_resume_by_themselves(hosting):
    await hosting.add_host("h1")
    other = await hosting.add_host("h2")
    await hosting.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.8/29"]})
    put_back = await hosting.copy_database()
    first = await hosting.create("first", network="public", node_id="h2")
    await other.stop()
    await put_back(promoted=True)
    await hosting.host_is("h1", "")
    order = {"name": "second", "image": "demo", "network": "public", "node_id": "h1"}
    assert "have not reported" in await hosting.refused("POST", "instances", order)
    assert (await hosting.host("h2"))["reason"]

    async def waiting():
        return [one["id"] for one in (await hosting.ask("GET", "recovery"))["decisions"]]

    async def sold():
        answer = await hosting.send("POST", "instances", order)
        return answer.is_success and answer.json()

    assert await waiting() == ["hosts", "changes"]
    other.start()
    second = await hosting.becomes(await until(sold), "running")
    assert second["addresses"] != first["addresses"] == (await hosting.get(first))["addresses"]
    assert hosting.boots(first) == 1
    assert await waiting() == ["changes", first["instance_id"]]
