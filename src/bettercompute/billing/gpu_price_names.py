"""Decide, when prices change, which price the GPUs get that are sold already. See docs/customers/plans.md.

A meter keeps one name of its GPU's model, and a later price may be set under another. The ledger ignores aliases, so
that a release with new ones changes no bill. Each price list therefore stores which price each name gets. Earlier
lists stay as they are, and so do the bills of earlier times.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from bettercompute.billing.tariff import GPU, PriceList, priced_models
from bettercompute.capacity.gpus import closest_name, find_most_specific_name
from bettercompute.protocol.gpu_models import current_name, is_unidentified, names_of

__all__: list[str] = []


def after_change(
    before: PriceList, prices: Mapping[str, int], *, in_use: Collection[str], billed_gpus: Mapping[str, Collection[str]]
) -> dict[str, str]:
    """Return `gpu_price_names` for the list that replaces `before`. `in_use` are the listed and the billed names.

    `billed_gpus` maps each name that instances are billed under to the models of their GPUs.

    If the change affects a model, all its meters pay what a new order pays. Other meters keep their price, even one
    that an earlier release has given them.
    """
    priced_names = priced_models(prices)
    price_names = dict(before.gpu_price_names)
    for model in _models_of({*in_use, *price_names}):
        if _is_affected(model, before=before.prices, after=prices):
            price_names |= dict.fromkeys(names_of(model), closest_name(model, priced_names) or "")
    for name, models in billed_gpus.items():
        is_affected = any(_is_affected(model, before=before.prices, after=prices) for model in (name, *models))
        if is_affected and _is_borrowed_name(name, models):
            price_names[name] = _cheapest_price_name(models, prices)
    return {
        name: price_name
        for name, price_name in price_names.items()
        if price_name in priced_names and not _is_priced_former_name(name, priced_names)
    }


def _is_borrowed_name(name: str, models: Collection[str]) -> bool:
    """Return whether meters have a price's name, such as `3070 Ti`, and none of their model's own names.

    `gpu_model_name_for_meter` chooses that if the model's names would all find another price. Such a name has too few
    words to find the model's later prices. A vendor's name from 0.5.0 is not borrowed: it stands for any model.
    """
    return not is_unidentified(name) and all(
        name not in names_of(model) and closest_name(model, [name]) for model in models
    )


def _cheapest_price_name(models: Collection[str], prices: Mapping[str, int]) -> str:
    """Return the name of these models' price. Meters of one name share a price, so nobody pays for a dearer model."""
    price_names = {closest_name(current_name(model), priced_models(prices)) for model in models}
    return min(sorted(filter(None, price_names)), key=lambda name: prices[GPU + name], default="")


def _models_of(names: Collection[str]) -> list[str]:
    """Return the models that these names stand for, each under its current name."""
    current_names = {current_name(name) for name in names if name}
    # `current_name` does not recognise a name of pci.ids without its brackets.
    aliases = {alias for name in current_names for alias in names_of(name) if alias != name}
    return sorted(current_names - aliases)


def _is_affected(model: str, *, before: Mapping[str, int], after: Mapping[str, int]) -> bool:
    """Return whether a new order of a model gets another price, or one of its names matches another price."""

    def matches(prices: Mapping[str, int]) -> tuple[object, ...]:
        priced_names = priced_models(prices)
        ordered_name = closest_name(model, priced_names)
        own_price = None if ordered_name is None else prices[GPU + ordered_name]
        return ordered_name, own_price, [find_most_specific_name(name, priced_names) for name in names_of(model)]

    return matches(before) != matches(after)


def _is_priced_former_name(name: str, priced_names: Collection[str]) -> bool:
    """Return whether a name that an earlier release has sold GPUs under has a price for exactly that name."""
    return current_name(name) != name and name in priced_names
