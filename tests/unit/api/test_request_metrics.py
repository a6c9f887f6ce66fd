"""The API counts requests by route template, whatever callers send."""

from prometheus_client.parser import text_string_to_metric_families


async def scrape(clients, name):
    families = text_string_to_metric_families((await clients["nobody"].get("/metrics")).text)
    samples = [sample for family in families for sample in family.samples if sample.name == f"better_compute_{name}"]
    return {tuple(sample.labels.values()): sample.value for sample in samples}


async def test_labels_are_templates_also_for_refused_and_crashed_requests(clients, monkeypatch):
    for name in ("a", "b"):
        await clients["viewer"].get(f"/v1/nodes/{name}")
        await clients["nobody"].get(f"/v1/nodes/{name}")
        await clients["nobody"].request(name.upper(), f"/{name}")
    await clients["viewer"].post("/v1/nodes/label", json={})
    await clients["viewer"].get("/v1/rollouts/r", params={"wait_ms": 1})
    monkeypatch.setattr("bettercompute.api.app.controller_runs.now_ms", None)
    await clients["nobody"].get("/readyz")
    assert await scrape(clients, "api_requests_total") == {
        ("/v1/nodes/{node_id}", "404"): 2,
        ("/v1/nodes/{node_id}", "401"): 2,
        ("other", "404"): 2,
        ("/v1/nodes/label", "403"): 1,
        ("/v1/rollouts/{rollout_id}", "404"): 1,
        ("/readyz", "500"): 1,
    }
    timed = await scrape(clients, "api_seconds_count")
    assert timed["/v1/nodes/{node_id}",] == 4
    assert ("/v1/rollouts/{rollout_id}",) not in timed
