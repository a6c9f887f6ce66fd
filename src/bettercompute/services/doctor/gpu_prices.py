"""Compare the prices of GPU models with the GPUs that hosts list. See docs/customers/plans.md.

A price is set for a *name*, which may be only some words of a model, such as `H100`. A GPU that matches no name gets
the *general price*. A *meter* bills one item of an instance, and keeps the GPU's model name from when it was created.
Prices for new instances and bookings also match a model's aliases (`closest_name`). Existing meters do so only once
their model's price has changed (`billing.gpu_price_names`), and until then match only the one name that they have.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from bettercompute.billing.tariff import PriceList, gpu_model_name_for_meter, priced_models
from bettercompute.capacity.gpus import closest_name, find_matching_models, find_most_specific_name
from bettercompute.protocol import gpu_models
from bettercompute.services.customers.catalog import current_price_list
from bettercompute.services.doctor.finding import DoctorContext, Finding, ok, warning
from bettercompute.store import capacity_gpus
from bettercompute.text.quoting import printable

__all__: list[str] = []

_NAMED_MAX: Final = 5


async def check(context: DoctorContext) -> Finding:
    """Whether each GPU model's price matches a GPU, and no GPU misses its price because of its name."""
    price_list = await current_price_list(context.database)
    if not priced_models(price_list.prices):
        return ok("no GPU model has a price of its own")
    listed = await capacity_gpus.list_reported_models(context.database)
    return build_finding(price_list, listed=listed, billed=await capacity_gpus.billed_models(context.database))


def build_finding(found: PriceList, *, listed: Collection[str], billed: Collection[str]) -> Finding:
    """Return the finding for the price list `found`.

    `listed` are the GPU models that hosts report, and `billed` the model names under which instances are billed.
    """
    problems: dict[str, str] = {}  # the description of each problem, and its fix
    priced_names = priced_models(found.prices)
    priced_name_by_model = {model: closest_name(model, priced_names) for model in listed}
    at_general_price = [model for model in listed if not priced_name_by_model[model]]
    if unused := [name for name in priced_names if listed and not _matches_any_model(name, [*listed, *billed])]:
        problems[f"no GPU has the name in the price for {_named(unused)}"] = (
            "set it for a name that `capacity show NODE` lists, and remove it with `prices set --gpu 'MODEL=none'`"
        )
    # For example, an RTX 3070 Ti gets the price for `RTX 3070`, although the fleet has plain RTX 3070s too.
    if variants := [
        model
        for model, name in priced_name_by_model.items()
        if name and model not in find_matching_models(name, listed)
    ]:
        problems[f"the price of another model applies to {_named(variants)}"] = "give each model its own price"
    if unidentified := list(filter(gpu_models.is_unidentified, at_general_price)):
        problems[f"the general price applies to GPUs that are named only {_named(unidentified)}"] = (
            "upgrade bcd on their hosts, and set a price for the name that they list then"
        )
    problems |= _billing_problems(found, billed)
    unpriced_note = f"these have no price of their own: {_named(at_general_price)}" if at_general_price else ""
    if problems:
        return warning("; ".join(filter(None, [*problems, unpriced_note])), cure="; ".join(problems.values()))
    return ok(unpriced_note or "every GPU has a price of its own")


def _billing_problems(price_list: PriceList, billed: Collection[str]) -> dict[str, str]:
    """Return the ways in which existing instances pay another price than new ones, each with its fix."""
    names = priced_models(price_list.prices)
    problems: dict[str, str] = {}
    if general := [model for model in billed if _misses_its_price(model, price_list)]:
        problems[f"instances pay the general price for {_named(general)}, although the model has its own"] = (
            "tell their customers, and then set a price for that exact name"
        )
    if stale := [
        model for model in billed if model not in (*general, *names) and _has_another_price(model, price_list)
    ]:
        problems[f"instances pay another price for {_named(stale)} than a new one would"] = (
            "tell their customers, and then set a price for that exact name"
        )
    return problems


def _matches_any_model(name: str, models: Collection[str]) -> bool:
    return any(closest_name(model, [name]) for model in models)


def _misses_its_price(model: str, price_list: PriceList) -> bool:
    """Return whether a meter (from before 0.6.0) bills the general price, while a new order of its GPU would not."""
    is_general = not find_most_specific_name(model, priced_models(price_list.prices))
    return is_general and _has_another_price(model, price_list)


def _has_another_price(model: str, price_list: PriceList) -> bool:
    """Return whether a new instance pays another price for a GPU than a meter with this name does."""
    new_name = gpu_model_name_for_meter(gpu_models.current_name(model), price_list.prices)
    return price_list.gpu_price(new_name) != price_list.gpu_price(model)


def _named(names: Collection[str]) -> str:
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return printable(", ".join(sorted(names)[:_NAMED_MAX])) + more
