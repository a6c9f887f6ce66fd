"""Two hosts with the real libvirt and bcd, in the namespaces of tests/hosts, and their control plane."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.hosts import namespaces, sector
from tests.hosts.image_server import serve_images
from tests.hosts.machine import Machine
from tests.hosts.provider import providing

__all__ = ["two_hosts"]


@contextlib.contextmanager
def two_hosts() -> Iterator[tuple[Path, Any, Any, Any]]:
    """Yield a folder, the site and both hosts. There is the image `sector`. Raises pytest's skip if anything lacks."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        site, machine = stack.enter_context(namespaces.site()), Machine(folder / "machine")
        stack.callback(machine.power_off)
        machine.power_on(site.host)
        images = stack.enter_context(serve_images(site.router.socket(), namespaces.FAR))
        provider = stack.enter_context(providing(machine, folder))
        second = stack.enter_context(provider.second_host(site))
        provider.run("images", "add", "sector", "--url", images.add(sector.SECTOR).url)
        yield folder, site, provider, second
