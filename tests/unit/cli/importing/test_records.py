"""An import goes on from the record that an earlier version of the command has left. See docs/reference/formats.md."""

import json

import pytest

from bettercompute.cli.instances.importing import records

VERSION_1 = {
    "instance_id": "0b0e7c1c-5a53-4c0e-9a3e-2f6d1f0c8a11",
    "had_autostart": True,
    "is_locked": True,
    "was_switched": True,
    "shutdown_at_ms": 1_798_860_000_000,
    "backing_files": {"/var/lib/libvirt/images/base.qcow2": "qcow2"},
}
VERSION_2 = VERSION_1 | {
    "is_switching": True,
    "stays_stopped": True,
    "ran_without_autostart": True,
    "has_new_addresses": True,
    "unused_addresses": ["203.0.113.7"],
}
VERSION_3 = VERSION_2 | {"came_protected": True}
VERSION_4 = VERSION_3 | {"source": "proxmox:101"}
VERSION_5 = VERSION_4 | {"reusable_name": "proxmox:101", "switch_began_at_ms": 1, "shutdown_timed_out": True}
VERSION_6 = VERSION_5 | {"kept_addresses": ["203.0.113.7"]}
VERSION_7 = VERSION_6 | {"disk_fingerprints": {"": "ab" * 32, "vol-1a2b3c4d": "cd" * 32}}
VERSION_8 = VERSION_7 | {"has_named_addresses": True, "keep_stopped": True}
VERSIONS = [VERSION_1, VERSION_2, VERSION_3, VERSION_4, VERSION_5, VERSION_6, VERSION_7, VERSION_8]


@pytest.mark.parametrize("stored", VERSIONS, ids=list("12345678"))
def test_a_record_of_each_version_keeps_its_facts_and_gains_none(stored, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    path = tmp_path / "better-compute/imports/web.json"
    path.parent.mkdir(parents=True)
    path.write_text(json.dumps(stored))
    records.read("web").save()
    assert {name: value for name, value in json.loads(path.read_text()).items() if value} == stored
