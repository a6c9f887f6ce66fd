"""OpenTofu with the provider of conda-forge's package terraform-provider-openstack, on the customer's machine.

That is version 1.31. Tests prefer a newer one on the PATH, named like `terraform-provider-openstack_v3.4.0`.
"""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from tests.openstack.real import Real, need

HEADER = """
terraform {
  required_providers {
    openstack = { source = "terraform-provider-openstack/openstack" }
  }
}
"""


def provider_versions() -> Path:
    """Return the folder with the provider's versions, which is installed beside OpenTofu. Skips the test without it."""
    prefix = Path(need("tofu")).resolve().parents[1]
    found = next(prefix.glob("plugins/*/*/openstack"), None)
    return found or pytest.skip("terraform-provider-openstack is not installed beside tofu")


def _newer_providers() -> dict[str, Path]:
    """Return the programs by their versions. OpenTofu takes the newest."""
    found = (one for folder in os.get_exec_path() for one in Path(folder).glob("terraform-provider-openstack_v*"))
    return {one.name.rpartition("_v")[2]: one.resolve() for one in found}


class Tofu:
    """A folder in the customer's home with `main.tf`, `key.pub` and the state. Keyword arguments set variables."""

    def __init__(self, real: Real, name: str, configuration: str, *, needs_version_1: bool = False) -> None:
        self.real, self.folder = real, real.home / name
        # The package has the provider under its former name.
        mirror = self.folder / "mirror"
        versions = mirror / "registry.opentofu.org/terraform-provider-openstack/openstack"
        shutil.copytree(provider_versions(), versions, copy_function=lambda source, link: Path(link).symlink_to(source))
        platform = next(versions.glob("*/*")).name
        for version, program in {} if needs_version_1 else _newer_providers().items():
            (place := versions / version / platform).mkdir(parents=True, exist_ok=True)
            shutil.copy(program, place)
        shutil.copy(real.home / "key.pub", self.folder)
        (self.folder / "main.tf").write_text(configuration)
        self.run("init", f"-plugin-dir={mirror}")

    def run(self, *arguments, check=True, **variables):
        env = {"TF_CLI_ARGS": "-no-color", "TF_INPUT": "0"}
        env |= {f"TF_VAR_{name}": str(value) for name, value in variables.items()}
        return self.real.run("tofu", *arguments, cwd=self.folder, env=env, check=check)

    def apply(self, **variables):
        """Return the changes that were made, as `changes` does."""
        return _planned(self.run("apply", "-auto-approve", "-json", **variables).stdout)

    def changes(self, **variables):
        """Return the actions of a plan by address, such as `["update"]` or `["replace"]`."""
        return _planned(self.run("plan", "-json", **variables).stdout)

    def state(self):
        """Return the attributes of each resource and data source by its address."""
        found = {}
        for resource in json.loads((self.folder / "terraform.tfstate").read_text())["resources"]:
            address = "data." * (resource["mode"] == "data") + f"{resource['type']}.{resource['name']}"
            for one in resource["instances"]:
                found[address + (f"[{json.dumps(one['index_key'])}]" if "index_key" in one else "")] = one["attributes"]
        return found

    def destroy(self, **variables):
        self.run("destroy", "-auto-approve", **variables)


def _planned(output: str) -> dict[str, list[str]]:
    messages = map(json.loads, output.splitlines())
    changes = (message["change"] for message in messages if message["type"] == "planned_change")
    return {change["resource"]["addr"]: [change["action"]] for change in changes}
