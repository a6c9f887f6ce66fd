"""Whatever a shop, its customer and the staff do, each priced day is invoiced once, and no paid VM is deleted."""

import dataclasses

import pytest

from bettercompute.services.doctor.finding import DoctorContext
from bettercompute.services.doctor.service import DoctorService
from tests.instances.shop import api_context as without_doctor  # noqa: F401 - a fixture
from tests.instances.shop import context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_modules.months import Months
from tests.instances.shop_modules.simulated import module, unpacked  # noqa: F401 - fixtures
from tests.seeds import seeds

# ruff: noqa: F811 - fixtures
QUICK_SEED = 1


@pytest.fixture
def api_context(without_doctor, context):
    checked = DoctorContext(database=context.database, world=context.world, dsn="", authorities=dict, disk=None)
    return dataclasses.replace(without_doctor, doctor=DoctorService(checked))


@pytest.mark.parametrize("module", ["whmcs"], indirect=True)
@pytest.mark.parametrize("seed", seeds(60, in_every_run=[QUICK_SEED]))
async def test_each_priced_day_is_invoiced_once_and_no_paid_vm_is_deleted(module, seed):
    game = Months(module, seed)
    try:
        await game.play(days=45 if seed == QUICK_SEED else 70)
    finally:
        print(*game.log, sep="\n")  # noqa: T201 - pytest shows it after a failure
    assert not game.findings, "\n".join(game.findings.values())
