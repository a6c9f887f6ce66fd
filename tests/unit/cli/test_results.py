"""What a run found on each node is said in a line or a row."""

from __future__ import annotations

import pytest

from bettercompute.cli import results
from bettercompute.cli.results import describe_result, print_outcome, print_results
from bettercompute.protocol.kinds import KINDS

GPU = {
    "index": 3,
    "uuid": "GPU-1",
    "pci_address": "0000:3b:00.0",
    "name": "NVIDIA H100",
    "temperature_celsius": 41,
    "power_milliwatts": 70_400,
    "power_limit_milliwatts": 700_000,
    "utilization_percent": 0,
    "memory_used_bytes": "1048576",
    "memory_total_bytes": "85899345920",
    "ecc_corrected": "2",
    "ecc_uncorrected": "1",
}


def command(node_id: str, kind: str, result, state: str = "succeeded") -> dict:
    fields = {"node_id": node_id, "kind": kind, "result": result, "state": state, "id": f"id-{node_id}"}
    return fields | {"reason": "" if state == "succeeded" else "timeout", "message": ""}


def test_words_for_results_belong_to_kinds() -> None:
    assert results._FORMATTERS.keys() <= KINDS.keys()


@pytest.mark.parametrize(
    ("kind", "result", "words"),
    [
        (
            "inventory.refresh",
            {
                "sections": [
                    {"name": "cpu"},
                    {"name": "disks", "changed": True},
                    {"name": "system", "unreadable": [{"what": "/a", "reason": "denied"}] * 4},
                    {"name": "gpus", "unreadable": [{"what": "nvml", "reason": "no-driver"}]},
                    {"name": "facts", "unreadable": [{"what": "/f", "reason": "gone"}]},
                ]
            },
            "5 sections read, changed: disks; incomplete: system (/a: denied; /a: denied; 2 more), facts (/f: gone)",
        ),
        ("inventory.refresh", {"sections": [{"name": "cpu"}]}, "1 section read, nothing changed"),
        (
            "logs.collect",
            {"lines": "12345", "read_bytes": "2048", "uploaded_bytes": "512", "truncated": True},
            "12,345 lines, 2.0 KiB, uploaded as 512 B; truncated at the size limit",
        ),
        ("logs.collect", {}, "no lines: nothing that matches was logged"),
        ("node.reboot", {"boot_id": "b2", "previous_boot_id": "b1"}, "rebooted: boot b2"),
        (
            "gpu.reset",
            {"gpus": [{"uuid": "GPU-1", "reset": True}, {"uuid": "GPU-2", "message": "in use"}]},
            "1 of 2 GPUs reset; GPU-2: in use",
        ),
        (
            "site.own",
            {"done": True, "disks": [1, 2], "text": "x" * 99, "a": 1, "b": 2, "c": 3, "d": 4},
            f"done true, disks (2), text {'x' * 57}..., a 1, b 2, c 3, ...",
        ),
    ],
)
def test_a_result_in_a_line(kind: str, result: dict, words: str) -> None:
    assert describe_result(kind, result) == words


def test_gpus_have_a_row_each(capsys: pytest.CaptureFixture[str]) -> None:
    result = {"driver_version": "550.54", "gpus": [GPU, {"uuid": "GPU-0"}]}
    print_outcome([command("n2", "diag.nvml", None, "failed"), command("n1", "diag.nvml", result)])
    header, first, second, *ends = capsys.readouterr().out.splitlines()
    told = dict(zip(header.split("\t"), first.split("\t"), strict=True))
    assert told == {
        "node": "n1",
        "gpu": "3",
        "name": "NVIDIA H100",
        "temp": "41 °C",
        "busy": "0 %",
        "memory": "1.0 MiB/80.0 GiB",
        "power": "70 W/700 W",
        "errors": "1 uncorrected, 2 corrected",
        "driver": "550.54",
        "uuid": "GPU-1",
        "pci": "0000:3b:00.0",
    }
    assert second.split("\t") == ["n1", "0", "", "", "", "", "", "", "550.54", "GPU-0", ""]
    assert ends == ["1 of 2 succeeded", "n2: failed (timeout)"]


def test_a_large_run_is_told_in_part(capsys: pytest.CaptureFixture[str]) -> None:
    print_results([command(f"n{number}", "node.reboot", {"boot_id": "b"}) for number in range(results.ROWS_MAX + 7)])
    told = capsys.readouterr()
    assert len(told.out.splitlines()) == results.ROWS_MAX + 1
    assert "7 more nodes" in told.err


def test_nodes_that_failed_alike_are_told_together(capsys: pytest.CaptureFixture[str]) -> None:
    print_outcome(
        [command(f"n{number}", "node.reboot", None, "failed" if number else "expired") for number in range(3)]
    )
    assert capsys.readouterr().out.splitlines() == [
        "0 of 3 succeeded",
        "n0: expired (timeout)",
        "n1, n2: failed (timeout)",
    ]
