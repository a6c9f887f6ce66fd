"""How `images add` reads, checks and unpacks a file from a real web server."""

import gzip
import hashlib
import lzma
import os
import random
import shutil
import subprocess
import tracemalloc
import types
import zlib

import pytest

from bettercompute.cli.instances import image_download, image_file, image_unpacking
from bettercompute.cli.instances.checksum_files import Checksum
from bettercompute.cli.instances.image_download import published_checksum
from bettercompute.cli.instances.image_file import (
    ExpectedProperties,
    ImageFile,
    check_image_header,
    fetch_image,
    inspect_remote_image,
)
from bettercompute.daemon.instances.images import redirects
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.errors import Refused, Unavailable
from bettercompute.vms.images.image_header import HEADER_BYTES
from bettercompute.vms.images.images import check_url
from tests.contract.transport.authority import shared_pki
from tests.hosts.machine import need
from tests.unit.cli.image_server import image_server
from tests.unit.vms.images.image_samples import iso, qcow2, raw


@pytest.fixture(autouse=True)
def _no_proxy(monkeypatch):
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with image_server(tmp_path_factory.mktemp("server")) as running:
        yield running


def fetch(url):
    return inspect_remote_image(url, ExpectedProperties())


def test_a_file_is_hashed_behind_five_redirects_but_not_behind_six(server):
    data = raw(sectors=5_000)
    server.files |= {f"/{hop}?a=b": (302, {"location": f"{hop - 1}?a=b"}, b"") for hop in range(1, 7)}
    server.files["/0?a=b"] = (200, {}, data)
    assert fetch(f"{server.url}/5?a=b") == ImageFile(
        format="raw", disk_bytes=len(data), sha256=hashlib.sha256(data).hexdigest()
    )
    with pytest.raises(Refused, match="redirects more than 5 times"):
        fetch(f"{server.url}/6?a=b")


@pytest.mark.parametrize(
    ("answer", "error", "said"),
    [
        (lzma.compress(qcow2(), preset=0), Refused, "compressed with xz: unpack"),
        (gzip.compress(qcow2()), Refused, "compressed with gzip: unpack"),
        (b"\n<!DOCTYPE html><title>Index</title>", Refused, "a web page"),
        (b"VMA\0" + bytes(600), Refused, "a Proxmox backup .* `vma extract`"),
        ((404, {}, b""), Refused, r"/file\?\.\.\. answers with HTTP 404"),
        ((503, {}, b""), Unavailable, "HTTP 503"),
        ((302, {"location": "file:///nothing"}, b""), Refused, "unusable URL, which must be https"),
        ((200, {"content-length": 9_999}, qcow2()), Unavailable, "broke off after 2,048 of 9,999"),
        # The refusal comes before the rest of the file.
        ((200, {"content-length": 1 << 35}, qcow2(backing_at=200).ljust(HEADER_BYTES)), Refused, "backing file"),
        ((200, {"content-length": 1 << 50}, qcow2()), Refused, "larger than 1 TiB"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_cause_is_named_and_a_signature_is_not(server, answer, error, said):
    server.files["/file?sig=made-up"] = answer
    with pytest.raises(error, match=said) as raised:
        fetch(f"{server.url}/file?sig=made-up")
    assert "made-up" not in raised.value.message


def test_an_iso_file_is_known_by_its_content(server):
    data = server.files["/download"] = iso(0xEF)
    sha256 = hashlib.sha256(data).hexdigest()
    assert fetch(f"{server.url}/download") == ImageFile(format="iso", sha256=sha256, only_firmware="uefi")
    with pytest.raises(Refused, match="is an ISO file"):
        inspect_remote_image(f"{server.url}/download", ExpectedProperties(format="raw"))


def test_the_proxy_of_the_environment_is_asked(server, monkeypatch):
    monkeypatch.setenv("http_proxy", server.url)
    server.files["http://images.invalid:81/a"] = qcow2()
    assert fetch("http://images.invalid:81/a").format == "qcow2"


def test_https_is_verified_and_not_left(server, tmp_path, monkeypatch):
    server.files["/plain"] = qcow2()
    with image_server(tmp_path, shared_pki().serving) as secure:
        secure.files |= {"/a": qcow2(), "/down": (302, {"location": f"{server.url}/plain"}, b"")}
        with pytest.raises(Refused, match="SSL_CERT_FILE"):
            fetch(f"{secure.url}/a")
        (tmp_path / "ca.pem").write_bytes(shared_pki().serving_ca.pem)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        assert fetch(f"{secure.url}/a").format == "qcow2"
        with pytest.raises(Refused, match="from https to http"):
            fetch(f"{secure.url}/down")


@pytest.mark.parametrize(
    "url",
    [
        "made-up.qcow2",
        "file:///made-up",
        "https://a:made-up@b/",
        "https://a:made-up/",
        "https://a/made-up\n",
        "https://[made-up",
        "https://made-up..a/",
    ],
)
def test_a_url_that_no_host_would_fetch_is_refused_without_being_repeated(url):
    with pytest.raises(Refused, match="the image's URL") as refused:
        check_url(url)
    assert "made-up" not in refused.value.message


def test_an_archive_is_the_ramdisk_only_under_that_name_or_format(server):
    archive = bytes(257) + b"ustar" + bytes(HEADER_BYTES)
    server.files |= {"/tar": (200, {}, archive), "/gz": (200, {}, gzip.compress(archive))}
    assert inspect_remote_image(f"{server.url}/tar", ExpectedProperties(name="ramdisk")).format == "ramdisk"
    with pytest.raises(Refused, match="is a tar archive: unpack it"):
        fetch(f"{server.url}/tar")
    with pytest.raises(Refused, match="without compressing it"):
        inspect_remote_image(f"{server.url}/gz", ExpectedProperties(format="ramdisk"))


@pytest.fixture(autouse=True)
def _own_temporary_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path))


def zstd(data, *options):
    if shutil.which("zstd") is None:
        pytest.skip("zstd is not installed")
    return subprocess.run(["zstd", "-1", *options], input=data, capture_output=True, check=True).stdout


PACKERS = {
    "xz": lambda data: lzma.compress(data, preset=0),
    "gzip": lambda data: gzip.compress(data, compresslevel=1),
    "zstd": zstd,
}
each_packer = pytest.mark.parametrize("pack", PACKERS.values(), ids=PACKERS)


def sha256_of(data):
    return Checksum(hashlib.sha256(data).hexdigest())


def unpacked(server, content, *checksums):
    server.files["/image"] = content
    with fetch_image(f"{server.url}/image", ExpectedProperties(checksums=checksums)) as (found, file):
        return found, os.pread(file.fileno(), 1 << 24, 0)


@pytest.mark.parametrize(
    ("location", "requested", "cause"),
    [
        ("/real?sig=made-up; name=a.raw", "/real?sig=made-up;%20name=a.raw", "has a space"),
        ("/a b%2F\xc3\xa4?sig=made-up", "/a%20b%2F%C3%A4?sig=made-up", "not ASCII"),
        ("/real?sig=made-up" + "a" * 2_300, "/real?sig=made-up" + "a" * 2_300, "the limit is 2,048"),
    ],
    ids=["space", "not ASCII", "long"],
)
def test_a_redirect_that_hosts_refuse_is_followed_for_a_copy_and_a_checksum_file(server, location, requested, cause):
    redirect, server.files[requested] = (302, {"location": location}, b""), raw()
    assert unpacked(server, redirect)[1] == raw()
    with pytest.raises(Refused, match=f"hosts do not follow.*{cause}.*--copy") as raised:
        fetch(f"{server.url}/image")
    assert "made-up" not in raised.value.message
    server.files[requested] = f"{'ab' * 32}  a.raw\n".encode()
    assert image_download.published_checksum(f"{server.url}/image", image="a.raw").hex == "ab" * 32


@pytest.mark.parametrize("location", ["file:///nothing", "http://user:made-up@images.invalid/a", "http://a b/", "//[a"])
def test_a_copy_follows_only_a_redirect_to_a_web_server(server, location):
    with pytest.raises(Refused, match="redirects to an unusable URL") as raised:
        unpacked(server, (302, {"location": location}, b""))
    assert "made-up" not in raised.value.message


@each_packer
def test_the_hash_of_the_unpacked_image_is_named_as_a_cause(server, pack):
    with pytest.raises(Refused, match="hash of the unpacked image"):
        unpacked(server, pack(raw()), sha256_of(raw()))
    with pytest.raises(Refused) as raised:
        unpacked(server, raw(), sha256_of(b""))
    assert "unpacked" not in raised.value.message


@each_packer
def test_a_file_of_several_streams_is_unpacked_whole(server, pack):
    first, second = raw() + random.Random(1).randbytes(9_000), bytes(3 << 20)
    padding = bytes(8) if pack is PACKERS["xz"] else b""
    packed = pack(first) + padding + pack(second) + padding
    found, content = unpacked(server, packed, sha256_of(packed), Checksum(hashlib.sha512(packed).hexdigest()))
    assert (found.sha256, found.format, content == first + second) == (sha256_of(first + second).hex, "raw", True)


@pytest.mark.parametrize("chunk_bytes", [1, 7, 1 << 20])
def test_a_signature_after_the_last_gzip_member_is_ignored_and_a_truncated_member_is_not(
    server, monkeypatch, chunk_bytes
):
    monkeypatch.setattr(image_unpacking, "CHUNK_BYTES", chunk_bytes)
    first, second = gzip.compress(raw()), gzip.compress(bytes(512))
    for tail in (b"# a certificate" + b"FWx0" + bytes(12), bytes(9), bytes(9) + b"x", b"\x1fx"):
        assert unpacked(server, first + bytes(3) + second + tail)[1] == raw() + bytes(512)
    for length in range(1, len(second)):
        with pytest.raises(Refused, match="cannot be unpacked"):
            unpacked(server, first + second[:length])


@each_packer
def test_a_damaged_compressed_file_is_refused(server, pack):
    packed = pack(raw() + random.Random(1).randbytes(9_000))
    for damaged in (packed[:-9], packed[:5_000] + b"changed" + packed[5_007:]):
        with pytest.raises(Refused, match="cannot be unpacked"):
            unpacked(server, damaged)
        with pytest.raises(Refused, match="from the same build"):
            unpacked(server, damaged, sha256_of(packed))


@each_packer
def test_a_bomb_is_stopped_in_bounded_memory(server, pack, monkeypatch):
    monkeypatch.setattr(image_file, "MAX_IMAGE_COPY_BYTES", 40 << 20)
    bomb = pack(raw()) + pack(bytes(4 << 20)) * 100
    tracemalloc.start()
    try:
        with pytest.raises(Refused, match="larger than 40 MiB"):
            unpacked(server, bomb)
        assert tracemalloc.get_traced_memory()[1] < 30 << 20
    finally:
        tracemalloc.stop()


def test_a_file_that_asks_for_a_gigabyte_of_memory_is_refused(server):
    greedy = bytearray(lzma.compress(raw(), preset=0))
    greedy[16] = 36  # the size of the dictionary, in the header of the first block
    greedy[20:24] = zlib.crc32(greedy[12:20]).to_bytes(4, "little")
    with pytest.raises(Refused, match="Memory usage limit"):
        unpacked(server, bytes(greedy))
    with pytest.raises(Refused, match="cannot be unpacked with zstd in 256 MiB"):
        unpacked(server, zstd(raw(), "--long=30"))


def test_what_a_compressed_file_holds_is_checked(server):
    for content, said in ((b"VMA\0" + bytes(600), "Proxmox"), (qcow2(backing_at=200), "backing file")):
        with pytest.raises(Refused, match=said):
            unpacked(server, gzip.compress(content))


def test_a_download_does_not_fill_the_disk(server, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(free=1 << 20))
    with pytest.raises(Refused, match="set TMPDIR"):
        unpacked(server, qcow2())


def test_a_pipe_is_read_like_a_file():
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb"):
        with os.fdopen(writing, "wb") as pipe:
            pipe.write(gzip.compress(qcow2()))
        with fetch_image(f"/proc/self/fd/{reading}", ExpectedProperties()) as (found, _):
            assert found.sha256 == sha256_of(qcow2()).hex


def test_a_stated_hash_and_format_do_not_keep_the_start_from_being_read(server):
    server.files["/packed"] = lzma.compress(raw(), preset=0)
    with pytest.raises(Refused, match="compressed with xz"):
        check_image_header(f"{server.url}/packed", ExpectedProperties(format="raw"), sha256="")
    assert "HTTP 404" in check_image_header(f"{server.url}/for-hosts", ExpectedProperties(format="raw"), sha256="")


def test_a_checksum_file_never_travels_by_plain_http_and_a_checked_image_may(server, tmp_path, monkeypatch):
    checksum = sha256_of(qcow2())
    server.files |= {"/plain": qcow2(), "/sums": checksum.hex.encode()}
    server.files["/away"] = (302, {"location": "http://images.invalid/sums"}, b"")
    monkeypatch.setenv("http_proxy", server.url)
    for url in ("http://images.invalid/sums", f"{server.url}/away"):
        with pytest.raises(Refused, match="by plain http"):
            published_checksum(url, image="plain")
    (tmp_path / "ca.pem").write_bytes(shared_pki().serving_ca.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    with image_server(tmp_path, shared_pki().serving) as secure:
        secure.files |= {path: (302, {"location": server.url + path}, b"") for path in ("/plain", "/sums")}
        with pytest.raises(Refused, match="from https to http"):
            published_checksum(f"{secure.url}/sums", image="plain")
        with (
            pytest.raises(Refused, match="from https to http"),
            fetch_image(f"{secure.url}/plain", ExpectedProperties()),
        ):
            pass
        with fetch_image(f"{secure.url}/plain", ExpectedProperties(checksums=[checksum])) as (found, _):
            assert found.sha256 == checksum.hex


async def test_a_host_and_the_command_send_the_same_user_agent(server):
    server.files["/plain"] = qcow2()
    fetch(f"{server.url}/plain")
    of_the_command = server.user_agent
    settings = LogsSettings(allow_http=True, allow_networks=("127.0.0.0/8",))
    async with redirects.get(f"{server.url}/plain", [], settings=settings, name="the URL"):
        assert (server.user_agent, of_the_command.partition("/")[0]) == (of_the_command, "better-compute")


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        "-o cluster_size=512",  # its first block of reference counts covers only 128 KiB
        "-o cluster_size=4k,preallocation=metadata",
        "-o cluster_size=64k",
        "-o cluster_size=2M",
        "-o compat=0.10",
        "-o extended_l2=on",
        "-c",
    ],
)
def test_a_local_qcow2_file_is_refused_wherever_it_is_cut_off(tmp_path, options):
    need("qemu-img")
    disk, path = tmp_path / "disk.raw", tmp_path / "disk.qcow2"
    disk.write_bytes(random.Random(1).randbytes((9 << 19) + 1024).hex().encode())
    subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", *options.split(), disk, path], check=True)
    with fetch_image(str(path), ExpectedProperties()) as (found, _):
        assert found.disk_bytes == disk.stat().st_size
    # QEMU may pad the file after the last byte of the disk.
    end = len(path.read_bytes().rstrip(b"\0"))
    for missing_bytes in (1024, 70_000, 1 << 19, end // 2):
        os.truncate(path, end - missing_bytes)
        with pytest.raises(Refused, match="is truncated"), fetch_image(str(path), ExpectedProperties()):
            pass
