"""Say what an image or an ISO file means for an instance: its licences, and the size it needs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.errors import Refused, Unavailable

__all__: list[str] = []

# The minimum for Windows Server. Windows 11 needs more.
_WINDOWS_MEMORY_BYTES_MIN: Final = 2 << 30
_WINDOWS_DISK_BYTES_MIN: Final = 32 << 30


def print_instance_notes(client: ApiClient, instances: Sequence[Mapping[str, Any]]) -> None:
    """Print the licences that each instance is billed for, and warn if an instance is too small for Windows."""
    warn_of_small_windows(instances)
    for instance in instances:
        prices = _licence_price_suffixes(client, instance["instance_id"]) if instance.get("licences") else {}
        for name in instance.get("licences", ()):
            output.note(
                f"{instance['name']} pays for the licence {name}{prices.get(name, '')} until a rebuild without it"
            )


def print_rebuild_licences(client: ApiClient, instance: str, *, image: str | None, isos: Sequence[str]) -> None:
    """Name the licences that a rebuild would bring. The instance lists them only after the rebuild."""
    for name, price in _licence_price_suffixes(client, instance, image=image, isos=list(isos), rebuild=True).items():
        output.note(f"the new system pays for the licence {name}{price}")


def unbilled_licences(client: ApiClient, instance: Mapping[str, Any]) -> list[str]:
    """Return warnings about an imported VM's licences that would not be billed.

    Other VMs get their licences from their image, but an imported VM has no image.
    """
    names = instance.get("licences", ())
    try:
        priced = client.get("/v1/prices")["licences"] if names or instance.get("os") == "windows" else {}
    except Refused, Unavailable:
        return []
    if priced and not names:  # without licences, the prices were only fetched for Windows
        return [f"it runs Windows, and pays for no licence: to bill one, give --licence {' or '.join(priced)}"]
    return [f"the licence {name} has no price, so it is free" for name in names if name not in priced]


def warn_of_small_windows(instances: Sequence[Mapping[str, Any]]) -> None:
    """Name the instances on which Windows would refuse to install, or not run."""
    if small := [instance["name"] for instance in instances if instance.get("os") == "windows" and _is_small(instance)]:
        output.note(
            f"warning: {', '.join(small)}: Windows Server needs 2GiB of memory and a disk of 32GiB, and Windows 11 "
            "twice that: `better-compute instances set` gives more"
        )


def _is_small(instance: Mapping[str, Any]) -> bool:
    return bool(
        instance["memory_bytes"] < _WINDOWS_MEMORY_BYTES_MIN or instance["disk_bytes"] < _WINDOWS_DISK_BYTES_MIN
    )


def _licence_price_suffixes(client: ApiClient, instance: str, **change: Any) -> dict[str, str]:
    """Map each licence that the instance would have after `change` to a text such as ` (5 EUR a month)`.

    The result is empty if the API gives no quote, because a note must not fail the command.
    """
    try:
        quote = client.get(path_of("instances", instance, "quote"), **change)
    except Refused, Unavailable:
        return {}
    return {
        line["item"]: f" ({line['price']} {quote['currency']} a month)" if line["price"] else " (free)"
        for line in quote["lines"]
        if line["kind"] == "licence"
    }
