"""Store the GPUs of a booking under the model names by which the ledger finds their prices.

The ledger ignores aliases, so that a release with new ones changes no bill. The name is therefore chosen when the GPUs
are stored. A booking keeps that name when it gets other GPUs of the model, also if an earlier release has made it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from bettercompute.billing.tariff import Tariff, gpu_model_name_for_booking
from bettercompute.protocol import messages
from bettercompute.store import capacity_gpus, catalog
from bettercompute.store.database import Transaction

__all__: list[str] = []


async def assign(
    transaction: Transaction,
    devices: Mapping[str, Sequence[messages.HostDevice]],
    *,
    take: bool = False,
    drops_former: bool = False,
) -> None:
    """Assign GPUs to bookings' allocations, under their nodes' locks. `devices` is keyed by allocation id.

    With `take`, the allocations become the holders of these GPUs. With `drops_former`, they lose their other GPUs.
    """
    tariff = Tariff((), await catalog.price_lists(transaction))
    renamed: dict[str, list[messages.HostDevice]] = {}
    for booking in await capacity_gpus.list_booking_billing(transaction, allocation_ids=list(devices)):
        prices = tariff.prices_at(booking.made_at_ms)
        models = {device.model for allocation_id in booking.allocation_ids for device in devices[allocation_id]}
        names = {model: gpu_model_name_for_booking(model, prices, billed=booking.billed_names) for model in models}
        for allocation_id in booking.allocation_ids:
            renamed[allocation_id] = [
                messages.HostDevice(device_id=device.device_id, parent_id=device.parent_id, model=names[device.model])
                for device in devices[allocation_id]
            ]
    if drops_former:
        await capacity_gpus.drop_devices(transaction, devices)
    await capacity_gpus.put_devices(transaction, renamed, take=take)
