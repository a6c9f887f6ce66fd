"""The readers of what lies in a backup store, of what a store answers, and of a plan's time."""

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.errors import Refused
from bettercompute.object_storage import Store, StoreKind
from bettercompute.services.store_addresses import Signer
from bettercompute.vms.backups import backup_chains, backup_manifests
from bettercompute.vms.backups.store_faults import fault_of
from bettercompute.workflows.backup_plans import Plan, parse_time
from tests.unit.vms.backups.storage_samples import ANSWERS, MIB, VERSION_4, VERSION_6, any_answer, manifest, sample

S3 = Store(url="https://s3.invalid/bucket", kind=StoreKind.S3, region="eu-1", authorization="secret://s3")


@given(st.text(), st.text())
def test_a_manifest_is_read_as_it_was_written(owner, name):
    stored = sample(owner=owner, image=name)
    assert backup_manifests.read(backup_manifests.write(stored)) == stored


def test_a_manifest_has_the_oldest_version_that_holds_it():
    guests = (None, {"devices": {"chipset": "q35"}}, {"platform": {"tpm": True}})
    documents = [backup_manifests.write(sample(kept_guest=guest)) for guest in guests]
    assert [json.loads(document)["version"] for document in documents] == [3, 4, 5]
    assert backup_manifests.read(documents[2]).manifest.order.kept_guest.platform.tpm
    assert backup_manifests.read(VERSION_4).manifest.order.kept_guest.devices.chipset == "q35"


def test_a_stored_manifest_of_version_6_keeps_its_machine_and_nics():
    stored = backup_manifests.read(VERSION_6)
    devices = stored.manifest.order.kept_guest.devices
    assert (devices.machine_version, [nic.network for nic in devices.further_nics]) == ("6.0", ["lan"])
    assert json.loads(backup_manifests.write(stored))["version"] == 6


@pytest.mark.parametrize(
    ("small", "recovery_key", "fits"),
    [
        (["seed", "uefi", "tpm"], "age1", True),
        (["tpm"], "age1", True),
        (["tpm"], "", False),
        (["tpm", "uefi"], "age1", False),
        (["tpm", "tpm"], "age1", False),
    ],
)
def test_the_small_files_of_a_backup_have_their_order_and_a_tpm_is_encrypted(small, recovery_key, fits):
    made = manifest(kept_guest={"devices": {"chipset": "q35"}, "platform": {"tpm": True}}, recovery_key=recovery_key)
    made.recipient = recovery_key
    for kind in small:
        made.files.add(format=kind, size_bytes=1, sha256=bytes(32))
    assert backup_chains.fits(made, made.order, {"": 1024 * MIB}) == fits


@given(
    st.sampled_from(["version", "node_id", "result", "signature", "sealed_key"]),
    st.none() | st.integers() | st.text() | st.lists(st.none()),
)
def test_any_value_in_a_manifest_is_read_or_refused(key, value):
    document = json.loads(backup_manifests.write(sample())) | {key: value}
    with contextlib.suppress(Refused):
        assert backup_manifests.read(json.dumps(document).encode()).manifest.files


@given(st.sampled_from(ANSWERS), st.binary())
def test_no_fault_repeats_what_the_store_has_said(answer, more):
    any_answer(answer + more)
    assert "token=" not in fault_of("GET", 403, answer + b"<Message>token=abc</Message>" + more).message


@given(st.integers(0, 24 * 60 - 1), st.sampled_from(["UTC", "Europe/Berlin", "America/St_Johns"]))
def test_a_plans_time_is_read_as_it_is_shown(minute, zone):
    assert parse_time(Plan(name="a", store="b", minute=minute, zone=zone).at) == (minute, zone)


@pytest.mark.parametrize(("text", "minute"), [("2:00", 120), ("02.30", 150), ("12:15 AM", 15), ("2:00pm", 840)])
def test_other_spellings_of_a_time(text, minute):
    assert parse_time(text) == (minute, "UTC")


@pytest.mark.parametrize(
    "login",
    [
        b"KEY:a/b+c\n",
        b"\xef\xbb\xbfKEY\r\na/b+c\r\n",
        b"[default]\r\nAWS_ACCESS_KEY_ID = KEY\r\naws_secret_access_key='a/b+c'",
    ],
)
def test_keys_of_s3_as_people_save_them(login):
    assert Signer(S3, login, now_ms=0)._keys() == ("KEY", "a/b+c")


def test_a_chain_ends_at_thirty_increments_or_when_they_outweigh_its_whole_copy():
    def why(*sizes_mib, disk_mib=1024):
        chain = [manifest(size * MIB) for size in sizes_mib]
        return backup_chains.why_new_chain(chain, disks={"": disk_mib * MIB}, recovery_key="")

    assert why(500, *[1] * 29) == why(500, 250, 250) == why(1, 30, 30) == ""
    assert ("30 incremental backups" in why(500, *[1] * 30), "outweigh" in why(500, 250, 251)) == (True, True)
    assert "grown" in why(500, disk_mib=2048)
