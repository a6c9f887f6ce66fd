"""Publish instances to the node of a tunnel bench, and read what it signs."""

from bettercompute.delivery.spec_generations import spec_sha256
from bettercompute.protocol import messages
from bettercompute.system import system_world
from tests.unit.daemon.fake_gateway import NODE_ID


def publish(bench, *entries):
    bench.made += 1
    spec = messages.NodeSpec(instances=messages.InstancesSection(instances=entries))
    body = messages.DesiredStateBody(
        node_id=NODE_ID,
        trust_domain="bc.local",
        generation=bench.made,
        issued_at_ms=system_world().clock.now_ms(),
        spec_sha256=spec_sha256(spec),
        full=spec,
    ).SerializeToString()
    desired = messages.DesiredState(body=body)
    if bench.signed:
        desired.signature.ParseFromString(bench.signer.sign_desired_state(body))
    bench.session.send(desired=desired)


async def signed_report(bench, holds=lambda _: True):
    """Return the next signed statement that has a room, and of which this holds."""
    while True:
        body = messages.AttestedReportBody.FromString((await bench.session.frame("status")).attested.body)
        if body.HasField("room") and holds(body):
            return body


def states_of(body):
    return {status.allocation_id: status.state for status in body.instances}
