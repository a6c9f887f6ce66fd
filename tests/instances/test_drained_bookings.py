"""A draining rollout leaves a host alone whose booking would begin before the host is back."""

import pytest

from bettercompute.controllers.rollouts import RolloutController
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import SCRIPT
from bettercompute.services import rollouts
from bettercompute.services.bookings import lifecycle
from bettercompute.services.commands.targets import Targets
from bettercompute.services.workflow_types.work import RolloutRequest
from bettercompute.store.api_tokens import Login
from tests.instances.gpu_fleet import fleet  # noqa: F401 - a fixture

# ruff: noqa: F811 - fixtures


@pytest.mark.parametrize(("minutes", "reason"), [(10, "in-use"), (30, "")])
async def test_a_booking_does_not_begin_during_the_reboot(fleet, minutes, reason):
    await fleet.add("g1")
    await fleet.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
    await fleet.book(in_hours=1)
    await fleet.later((60 - minutes) * 60_000)
    request = RolloutRequest(kind="node.reboot", targets=Targets(node_ids=["g1"]), asked_by="test", drain=True)
    async with fleet.database.transaction() as transaction:
        await rollouts.begin_within(fleet.context, transaction, request)
    controller = RolloutController(fleet.context)
    while await controller.reconcile():
        pass
    [turn] = await fleet.database.query("SELECT reason, command_id FROM workflows WHERE type = 'drain'")
    assert (turn["reason"], turn["command_id"] is None) == (reason, bool(reason))


async def run_script(fleet, *, reboot_in_s, exit_code=0, boot_id="first", **options):
    """Let a rollout's script end on g1, and return its turn. `boot_id` is the node's boot when the result arrives."""
    query, controller = fleet.database.query, RolloutController(fleet.context)
    await query("UPDATE node_sessions SET capabilities = capabilities || $1::text[]", [SCRIPT])
    request = RolloutRequest(
        kind="script.root",
        payload={"argv": ["patch"]},
        login=Login.ROOT,
        targets=Targets(node_ids=["g1"]),
        asked_by="test",
        **options,
    )
    async with fleet.database.transaction() as transaction:
        await rollouts.begin_within(fleet.context, transaction, request)
    while await controller.reconcile():
        pass
    await query("UPDATE node_sessions SET boot_id = $1 WHERE node_id = 'g1'", boot_id)
    assert await query(
        "UPDATE commands SET state = $1, reason = $2, result = $3, sent_boot_id = 'first', finished_at = compute_now()"
        " WHERE kind = 'script.root' RETURNING id",
        *((6, "exit-code") if exit_code else (5, "")),
        messages.ScriptResult(exit_code=exit_code, reboot_in_ms=reboot_in_s and 1000 * reboot_in_s).SerializeToString(),
    )
    while await controller.reconcile():
        pass
    [turn] = await query("SELECT state, reason, message, data ? 'may_reboot_until_ms' AS keeps_slot FROM workflows")
    return turn


@pytest.mark.parametrize(
    ("in_hours", "reboot_in_minutes", "exit_code", "reason"),
    [(2, 300, 0, "in-use"), (2, 110, 0, "in-use"), (2, 300, 1, "exit-code"), (25, 1_495, 0, "in-use")],
)
async def test_a_scheduled_reboot_that_hits_a_booking_fails_the_turn(
    fleet, in_hours, reboot_in_minutes, exit_code, reason
):
    await fleet.add("g1")
    booking = await fleet.book(in_hours=in_hours, hours=24)
    turn = await run_script(fleet, reboot_in_s=60 * reboot_in_minutes, exit_code=exit_code, drain=True)
    assert (turn["state"], turn["reason"], turn["keeps_slot"]) == ("failed", reason, True)
    for words in ("shutdown -c", f"bookings repair {booking.booking_id} --replace g1", "stays disabled"):
        assert words in turn["message"]


@pytest.mark.parametrize(("reboot_in_minutes", "boot_id"), [(100, "first"), (300, "second")])
async def test_a_reboot_that_is_over_before_a_booking_fails_nothing(fleet, reboot_in_minutes, boot_id):
    await fleet.add("g1")
    await fleet.book(in_hours=2)
    turn = await run_script(fleet, reboot_in_s=60 * reboot_in_minutes, boot_id=boot_id, drain=True)
    assert turn["state"] == "running"


@pytest.mark.parametrize("option", ["drain", "skip_occupied"])
async def test_no_booking_comes_to_a_host_whose_reboot_is_awaited(fleet, option):
    await fleet.add("g2")
    elsewhere = await fleet.book(hours=24)
    await fleet.add("g1")
    assert (await run_script(fleet, reboot_in_s=1_800, **{option: True}))["state"] == "running"
    with pytest.raises(Refused):
        await fleet.book()
    with pytest.raises(Refused):
        await fleet.ask(lifecycle.repair, elsewhere.booking_id, leave=["g2"], node_id="g1")
