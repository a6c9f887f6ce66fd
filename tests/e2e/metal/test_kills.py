"""kill -9 of worker, site agent and ramdisk in a deployment: at a step chosen by SEED, and in the long run at each."""

import os
import random

import pytest

from bettercompute.metal.step_types import Step
from tests.e2e.conftest import until
from tests.e2e.metal.rack import MIB, shared_rack

SEED = int(os.environ.get("SEED", "1"))
STEPS = [step.value for step in Step]
STEPS_OF = {"worker": STEPS, "site agent": STEPS, "ramdisk": STEPS[STEPS.index("boot") :]}
SEEDED = [(victim, random.Random(f"{SEED} {victim}").choice(steps)) for victim, steps in STEPS_OF.items()]
EVERY = [(victim, step) for victim, steps in STEPS_OF.items() for step in steps]


@pytest.fixture(scope="module")
def rack(tmp_path_factory):
    with shared_rack(tmp_path_factory.mktemp("rack"), machines=len(EVERY) + 1) as running:
        yield running


@pytest.fixture(scope="module")
def deployed(rack):
    """A machine that each test leaves deployed and connected."""
    with rack.inspected() as machine:
        machine.deploy(image="demo")
        yield machine


def kill(rack, machine, victim):
    if victim == "worker":
        rack.kill_worker()
        rack.start_worker()
    elif victim == "site agent":
        rack.kill_agent()
    else:
        until(lambda: machine.ramdisk_pid() or machine.shown()["step"] == "start", what="a ramdisk to kill")
        machine.cut_power()


def deploy_and_kill(rack, machine, *, victim, step):
    def has_reached_step():
        # A short step may pass unseen. The deployment cannot pass `write` while its image is held.
        now = machine.shown()["step"]
        return now and STEPS.index(now) >= STEPS.index(step)

    other_disk = machine.digests()[1]
    with rack.holding_images() as half_written:
        rollout = machine.deploy("--wipe", "clear", "--interrupt", "--detach")
        until(half_written if step in {"write", "start"} else has_reached_step, what=step, pause_s_max=0.02)
        if step == "start":
            # The workflow cannot end before the new system has booted.
            machine.stay_off()
        else:
            kill(rack, machine, victim)
    if step == "start":
        until(has_reached_step, what=step, pause_s_max=0.02)
        kill(rack, machine, victim)
        machine.switch_on()
    rack.finish(rollout)
    assert machine.has_image(rack.image)
    assert machine.installation()
    assert machine.digests()[1] == other_disk
    until(lambda: rack.stack.client.get("/v1/nodes/site-agent")["state"] == "connected", what="the site agent")
    assert not rack.has_lease(machine)


@pytest.mark.long
@pytest.mark.parametrize(("victim", "step"), SEEDED)
def test_a_redeployment_outlives_a_kill(rack, deployed, victim, step):
    old = deployed.installation()
    deploy_and_kill(rack, deployed, victim=victim, step=step)
    assert deployed.installation() != old


@pytest.mark.long
@pytest.mark.parametrize(("victim", "step"), EVERY)
def test_deployment_and_redeployment_outlive_a_kill_at_every_step(rack, victim, step):
    with rack.inspected() as machine:
        deploy_and_kill(rack, machine, victim=victim, step=step)
        first = machine.installation()
        deploy_and_kill(rack, machine, victim=victim, step=step)
        assert machine.installation() != first


@pytest.mark.long
def test_a_disk_whose_writing_was_cut_does_not_boot_and_is_written_again(rack, deployed):
    assert any(deployed.first_bytes(MIB))
    with rack.holding_images() as half_written:
        rollout = deployed.deploy("--interrupt", "--detach")
        until(half_written, what="the middle of the image")
        # The ramdisk reads ahead of what it writes.
        until(lambda: deployed.first_bytes(3 * MIB)[MIB:] == rack.image[MIB : 3 * MIB], what="those bytes on the disk")
        deployed.stay_off()
        deployed.cut_power()
    assert deployed.first_bytes(3 * MIB) == bytes(MIB) + rack.image[MIB : 3 * MIB]
    deployed.switch_on()
    rack.finish(rollout)
    assert deployed.has_image(rack.image)
    assert deployed.shown()["workflow"]["boots"] == 2
    assert not rack.has_lease(deployed)
