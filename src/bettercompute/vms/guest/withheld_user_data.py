"""Keep user data from a restored disk, and give them back at the next reinstall.

cloud-init and cloudbase-init run the user data once per instance id, and user data may format a volume. A restored disk
that was set up under another id must see the new one, because that configures its network. So it gets no user data.

The reference moves to a field that hosts only keep, so this works with every release of bcd.
"""

from __future__ import annotations

from typing import Final

from bettercompute.protocol import messages

__all__: list[str] = []

# The detail of an audit entry that says whether the request has put a disk under another instance id.
NEW_ID_DETAIL: Final = "new_cloud_init_id"


def withhold(spec: messages.InstanceSpec) -> None:
    """Take the user data off the guest's cloud-init drive."""
    spec.withheld_user_data_ref = spec.user_data_ref or spec.withheld_user_data_ref
    spec.user_data_ref = ""


def release(spec: messages.InstanceSpec) -> None:
    """Put withheld user data back on the guest's cloud-init drive."""
    spec.user_data_ref = spec.user_data_ref or spec.withheld_user_data_ref
    spec.withheld_user_data_ref = ""
