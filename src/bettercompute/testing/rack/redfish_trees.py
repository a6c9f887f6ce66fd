"""Small Redfish trees in the four shapes that real BMCs have. A tree maps each path to the body that GET returns."""

from __future__ import annotations

import enum
from typing import Any, Final

__all__ = ["ROOT", "Shape", "Tree", "tree_of"]

Tree = dict[str, dict[str, Any]]

ROOT: Final = "/redfish/v1"
SESSIONS: Final = f"{ROOT}/SessionService/Sessions"
_RESET_TYPES: Final = ("On", "ForceOff", "GracefulShutdown", "ForceRestart")


class Shape(enum.Enum):
    """The layout of a BMC's tree. The value is the last part of the path of its system resource."""

    # The serial is in `SKU`, the settings object has no boot override, and empty account slots precede the user's.
    SERVICE_TAG = "System.Embedded.1"
    # The ETag is weak, `SKU` is a model number, and the root has a UUID of its own.
    WEAK_ETAG = "1"
    # The reset types are in `ActionInfo`, the boot override shows `Pxe` even while it is disabled, and three wrong
    # logins lock the account.
    ACTION_INFO = "Self"
    # A GPU board is listed as the first system. The host system has no serial and no NICs, and its boot override is
    # written to its settings object.
    TWO_SYSTEMS = "System_0"


def tree_of(shape: Shape, *, uuid: str, serial: str, mac_address: str, user: str = "admin") -> Tree:
    """Return the tree of a machine's BMC."""
    path = f"{ROOT}/Systems/{shape.value}"
    reset: dict[str, Any] = {"target": f"{path}/Actions/ComputerSystem.Reset"}
    override = {"BootSourceOverrideEnabled": "Disabled", "BootSourceOverrideTarget": "None"}
    system: dict[str, Any] = {
        "UUID": uuid,
        "PowerState": "On",
        "Boot": {**override, "BootSourceOverrideMode": "UEFI"},
        "SecureBoot": _link(f"{path}/SecureBoot"),
        "Actions": {"#ComputerSystem.Reset": reset},
    }
    service: dict[str, Any] = {"Accounts": _link(f"{ROOT}/AccountService/Accounts"), "MaxPasswordLength": 20}
    tree: Tree = {
        ROOT: {
            **{name: _link(f"{ROOT}/{name}") for name in ("Systems", "AccountService")},
            "Links": {"Sessions": _link(SESSIONS)},
        },
        f"{ROOT}/AccountService": service,
        f"{path}/SecureBoot": {"SecureBootEnable": False},
    }
    systems = {shape.value: system}
    users = [user]
    if shape is not Shape.TWO_SYSTEMS:
        system |= {"SerialNumber": serial, "EthernetInterfaces": _link(f"{path}/EthernetInterfaces")}
        tree |= _collection(f"{path}/EthernetInterfaces", {"1": {"MACAddress": mac_address.upper()}})
    if shape in {Shape.SERVICE_TAG, Shape.TWO_SYSTEMS}:
        system["@Redfish.Settings"] = {"SettingsObject": _link(f"{path}/Settings")}
    if shape in {Shape.ACTION_INFO, Shape.TWO_SYSTEMS}:
        reset["@Redfish.ActionInfo"] = f"{path}/ResetActionInfo"
        tree[f"{path}/ResetActionInfo"] = {"Parameters": [{"Name": "ResetType", "AllowableValues": [*_RESET_TYPES]}]}
    else:
        reset["ResetType@Redfish.AllowableValues"] = [*_RESET_TYPES]
    match shape:
        case Shape.SERVICE_TAG:
            system |= {"SKU": serial, "SerialNumber": "BOARD0001"}
            tree[f"{path}/Settings"] = {"Boot": {"BootSourceOverrideMode": None}}
            users = ["", "", user, ""]
        case Shape.WEAK_ETAG:
            system |= {"SKU": "MODEL-1", "UUID": uuid.upper(), "@odata.etag": 'W/"0"'}
            tree[ROOT]["UUID"] = "7d1f0c52-93be-4a60-8c17-5e2b9a4d6f03"
        case Shape.ACTION_INFO:
            system["@odata.etag"] = '"0"'
            system["Boot"]["BootSourceOverrideTarget"] = "Pxe"
            service["AccountLockoutThreshold"] = 3
        case Shape.TWO_SYSTEMS:
            tree[f"{path}/Settings"] = {"Boot": override}
            systems = {"Baseboard_0": {"PowerState": "On", "SerialNumber": "GPUBOARD0001"}, **systems}
    tree |= _collection(f"{ROOT}/Systems", systems)
    tree |= _collection(
        f"{ROOT}/AccountService/Accounts", {str(slot): {"UserName": name} for slot, name in enumerate(users, 1)}
    )
    return {path: _link(path) | body for path, body in tree.items()}


def _link(path: str) -> dict[str, Any]:
    return {"@odata.id": path}


def _collection(path: str, members: Tree) -> Tree:
    by_path = {f"{path}/{name}": body for name, body in members.items()}
    return {path: {"Members": [_link(member) for member in by_path]}, **by_path}
