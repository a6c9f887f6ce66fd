"""`packaging/build-ramdisk`: what it refuses, and what its options add. `make test-rack` boots its archive."""

import io
import json
import runpy
import subprocess
import tarfile

import pytest

from tests.e2e.installing import ROOT, skip_unless_it_runs

BUILD = ROOT / "packaging/build-ramdisk"


def write_release(path, platform):
    manifest = json.dumps({"version": "1.2.3", "platform": platform}).encode()
    member = tarfile.TarInfo("release.json")
    member.size = len(manifest)
    with tarfile.open(path, "w:gz") as archive:
        archive.addfile(member, io.BytesIO(manifest))
    return path


def test_only_a_release_for_its_platform_is_taken(tmp_path):
    version_of, path = runpy.run_path(str(BUILD))["version_of"], tmp_path / "release.tar.gz"
    assert version_of(write_release(path, "linux-x86_64")) == "1.2.3"
    for content in (path.read_bytes()[:40], b"", b"<html>"):
        path.write_bytes(content)
        with pytest.raises(SystemExit, match="is no release of bcd"):
            version_of(path)
    with pytest.raises(SystemExit, match="is for linux-aarch64"):
        version_of(write_release(path, "linux-aarch64"))


@pytest.mark.foreign
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_packages_and_hooks_are_added_but_not_their_rules_that_start_volumes(tmp_path):
    for tool in ("mmdebstrap", "cpio", "zstd"):
        skip_unless_it_runs("unshare", "--mount", "--pid", "--fork", tool, "--version")
    hook = tmp_path / "my hook"
    hook.write_bytes(b"#!/bin/sh\r\ncp /usr/bin/btrfs /opt/hooked\r\n")
    release = write_release(tmp_path / "release.tar.gz", "linux-x86_64")
    options = ("--release", release, "--package", "btrfs-progs", "--hook", hook, "--out", tmp_path)
    assert subprocess.check_output([BUILD, *options], text=True) == f"{tmp_path}/ramdisk-1.2.3-linux-x86_64.tar\n"

    with tarfile.open(tmp_path / "ramdisk-1.2.3-linux-x86_64.tar") as archive:
        assert archive.getnames() == ["kernel", "ramdisk", "undionly.kpxe", "ipxe.efi", "shimx64.efi", "grubx64.efi"]
        initramfs = archive.extractfile("ramdisk").read()
    names = subprocess.check_output(["sh", "-c", "zstd -d | cpio --list"], input=initramfs).decode().split()
    assert "opt/hooked" in names
    assert not [name for name in names if name.endswith(("69-lvm.rules", "btrfs.rules", "raid-assembly.rules"))]
