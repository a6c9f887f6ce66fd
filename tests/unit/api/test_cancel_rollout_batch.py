"""`commands cancel --batch` says that it has cancelled a rollout, even if no command was open."""


async def test_cancelling_a_rollout_that_has_no_open_command_is_not_too_late(bettercompute, clients, two_nodes):
    begun = await clients["admin"].post("/v1/rollouts", json={"kind": "inventory.refresh", "all": True})
    first, second = [await bettercompute("commands", "cancel", "--batch", begun.json()["rollout_id"]) for _ in range(2)]
    assert (first.exit_code, "its rollout is cancelled" in first.output) == (0, True)
    assert (second.exit_code, "too late" in second.output) == (1, True)
