"""A list of VMs that a spreadsheet has saved is read like a clean one."""

import csv
import dataclasses
import inspect
import io
import random

import pytest

from bettercompute.cli.instances.commands import create
from bettercompute.cli.instances.importing import lists
from bettercompute.cli.instances.importing.choices import ImportOptions
from bettercompute.cli.instances.importing.command import import_vms
from bettercompute.cli.instances.list_files import read_list_file
from bettercompute.errors import Refused
from bettercompute.models.imports import ImportRequest
from tests.unit.cli.importing.samples import LIST

DEFAULTS = ImportOptions(owner="zeta")
EXPECTED = [
    ImportOptions(
        source="proxmox:101",
        owner="acme",
        plan="small",
        address=["203.0.113.10", "2001:db8::10"],
        skip_disk=["scsi1"],
        drop=["firewall", "tpm"],
        over_quota=True,
        reference="1042",
    ),
    ImportOptions(source="libvirt:web", owner="zeta", address=["203.0.113.11"], vcpus=2, memory=4 << 30),
]
SAVED_AS = {"proxmox:101": ["101", "101.0", "101,00", "0101"], "1042": ["1042.0", '="1042"'], "2": ["2.0"]}


def test_every_option_of_a_vm_is_a_column():
    names = {field.name for field in dataclasses.fields(ImportOptions)} - {"create_fields"} | lists._ORDER.keys()
    assert names == lists._READERS.keys()
    shared = {"list_file", "dry_run", "finish", "back", "again", "wait", "why", "yes", "api", "json"}
    assert inspect.signature(import_vms).parameters.keys() == names | shared


def test_an_import_has_the_options_of_a_create():
    from_the_source = "image iso volumes addresses secure_boot tpm devices boot_volume attach root_only private_only"
    from_the_source += " extra_addresses extra_disk"
    for_cloud_init = "ssh_key saved_key user_data password_file ssh_password hostname"
    lacking = inspect.signature(create).parameters.keys() - inspect.signature(import_vms).parameters.keys()
    assert lacking == {*from_the_source.split(), *for_cloud_init.split(), "booking"}
    assert {name for name, _ in lists._ORDER.values()} <= ImportRequest.model_fields.keys()


def test_a_cell_replaces_only_its_own_option_of_a_create():
    text = "source,Set License,set-bandwidth,SET_OS,backup\n101,none,1Gbit,,daily\n102,,,Windows,\n"
    found = lists.read(text, defaults=ImportOptions(create_fields={"licences": ["plesk"], "pool": "fast"}))
    assert [row.choices.create_fields for row in found.rows] == [
        {"licences": [], "pool": "fast", "bandwidth_bits_per_second": 10**9},
        {"licences": ["plesk"], "pool": "fast", "os": "windows"},
    ]


def test_an_inventorys_columns_are_no_options():
    titles = ["Asset name", "back", *sorted(lists._READERS.keys() - lists._PLAIN.keys())]
    found = lists.read(f"vmid,{','.join(titles)}\n101{',x' * len(titles)}\n", defaults=ImportOptions())
    assert (found.rows, found.ignored_columns) == ([lists.ListedVm(2, ImportOptions(source="proxmox:101"), [])], titles)
    assert lists.describe_ignored_columns(["Pool", "notes", "Disk IOPS"]).endswith("write set-pool, set-disk-iops")


def test_any_spreadsheets_list_reads_like_the_clean_one(tmp_path):
    dice, (header, *rows) = random.Random(1), csv.reader(io.StringIO(LIST))
    for _ in range(100):
        case, gap = dice.choice([str.upper, str.title, str]), dice.choice("-_ ")
        table = [[case(title).replace("-", gap) for title in header]]
        table += [[dice.choice([cell, f" {cell} ", *SAVED_AS.get(cell, ())]) for cell in row] for row in rows]
        order, text = dice.sample(range(len(header)), len(header)), io.StringIO()
        writer = csv.writer(text, delimiter=dice.choice(",;\t"), lineterminator=dice.choice(["\n", "\r\n", "\r"]))
        writer.writerows(dice.choice([[], [["VMs of rack 7"], []], [["Source"]]]))
        writer.writerows([[row[index] for index in order] for row in table] + [[""] * len(header)])
        (tmp_path / "list").write_bytes(text.getvalue().encode(dice.choice(["utf-8", "utf-8-sig", "utf-16"])))
        found = lists.read(read_list_file(str(tmp_path / "list"))[0], defaults=DEFAULTS)
        assert [(row.choices, row.faults) for row in found.rows] == [(one, []) for one in EXPECTED], text.getvalue()


def test_a_number_with_thousands_is_a_vmid_but_no_certain_reference():
    [row] = lists.read("source;reference\n1.002;1.042", defaults=DEFAULTS).rows
    assert (row.choices.source, "format the column as text" in row.faults[0]) == ("proxmox:1002", True)


def test_a_bad_row_spoils_no_other():
    text = "vmid,vcpus,IPv4,IPv6,notes\n101,two\n,1\n102,1,,,,x\n103,1,203.0.113.10,2001:db8::10,old\n"
    found = lists.read(text, defaults=DEFAULTS)
    assert [(row.line, "".join(row.faults)[:15]) for row in found.rows] == [
        (2, "vcpus: 'two' is"),
        (3, "source is empty"),
        (4, "it has 6 cells,"),
        (5, ""),
    ]
    assert (found.rows[3].choices.address, found.ignored_columns) == (EXPECTED[0].address, ["notes"])


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "no header"),
        ("source,owner\n", "no VM below"),
        ("source,adress\n101,203.0.113.10", "call it address"),
        ("source,set-pol\n101,fast", "call it set-pool"),
        ("source,dry-run\n101,yes", "cannot be a column"),
        ("source,owner,customer\n101,a,b", "owner more than once"),
    ],
)
def test_a_header_that_would_be_misread_is_refused(text, says):
    with pytest.raises(Refused, match=says):
        lists.read(text, defaults=DEFAULTS)
