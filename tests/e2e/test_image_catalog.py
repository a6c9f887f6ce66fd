"""`images add` and `images refresh` with an operator's token, against a local mirror, the real API and nginx."""

import gzip
import hashlib
import json
import lzma
import shutil
import subprocess

import pytest

from bettercompute.cli.instances import image_builds, image_options
from bettercompute.errors import Refused
from bettercompute.vms.backups.backup_chains import PART_BYTES
from bettercompute.vms.images.image_catalog import catalog
from tests.e2e.conftest import dev_stack
from tests.e2e.image_mirror import Mirror, build, signed_storage
from tests.s3_proxy import Reply
from tests.unit.cli.checksum_samples import FORMS
from tests.unit.cli.firmware_samples import efi_disk
from tests.unit.cli.image_server import image_server
from tests.unit.vms.images.image_samples import raw


class Images:
    """The command `images`, and what it has left in the API and in the storage."""

    def __init__(self, stack, store, proxy):
        self.stack, self.store, self.proxy = stack, store, proxy
        self.token = stack.client.post("/v1/api-tokens", {"name": "timer", "role": "operator"})["token"]

    def run(self, *arguments, exits=0):
        done = self.stack.run("images", *map(str, arguments), check=False, token=self.token)
        assert done.returncode == exits, done.stderr
        return done

    def all(self):
        return {image["name"]: image for image in self.stack.client.pages("/v1/images")}

    def on_sale(self, name):
        """Return the bytes that a host would get from the storage."""
        image = self.all()[name]
        assert image["url"] == f"image:{image['sha256']}"
        parts = [path for path in self.store.files() if path.match(f"disks/image-{image['sha256']}-*")]
        newest = parts[-1].name.rpartition("-")[0]
        content = b"".join(path.read_bytes() for path in parts if path.name.startswith(newest))
        assert hashlib.sha256(content).hexdigest() == image["sha256"]
        return content


@pytest.fixture(scope="module")
def installation(tmp_path_factory):
    with dev_stack("--nodes", "0") as stack, signed_storage(stack, tmp_path_factory.mktemp("storage")) as storage:
        yield Images(stack, *storage)


@pytest.fixture
def images(installation, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    yield installation
    installation.proxy.rule = lambda _: None
    for name in installation.all():
        installation.stack.client.delete(f"/v1/images/{name}")


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    with image_server(tmp_path) as server:
        monkeypatch.setenv("https_proxy", server.url)  # so that no mistake reaches a publisher
        yield Mirror(server)


@pytest.mark.long
def test_the_whole_catalog_is_added_from_a_mirror_and_one_failure_stops_no_other(images, mirror):
    listed = [json.loads(line)["name"] for line in images.run("catalog", "--json").stdout.splitlines()]
    paths = {name: mirror.publish_catalog(name, build(number)) for number, name in enumerate(listed, 1)}
    del mirror.files[paths["debian-12"]]
    said = images.run("add", "debian13", *listed, "--mirror", mirror.url, exits=2).stderr
    assert "the catalog has no 'debian13': try debian-13" in said
    assert f"debian-12: {mirror.url}/cloud.debian.org/images/cloud/bookworm/latest/debian-12-" in said
    assert set(images.all()) == set(catalog()) - {"debian-12"}
    rocky = images.all()["rocky-10"]
    assert (rocky["title"], rocky["default_user"], rocky["x86_level"]) == ("Rocky Linux 10", "rocky", 3)
    assert images.on_sale("rocky-10") == mirror.files[paths["rocky-10"]]

    mirror.asked.clear()
    images.run("add", "rocky-10", "--mirror", mirror.url)
    assert (mirror.asked, images.all()["rocky-10"]["sha256"]) == ([f"{paths['rocky-10']}.CHECKSUM"], rocky["sha256"])
    mirror.publish_catalog("rocky-10", build(99))
    assert "images refresh rocky-10" in images.run("add", "rocky-10", "--mirror", mirror.url, exits=2).stderr


def zstd(data):
    if shutil.which("zstd") is None:
        pytest.skip("zstd is not installed")
    return subprocess.run(["zstd"], input=data, capture_output=True, check=True).stdout


@pytest.mark.long
def test_each_checksum_form_and_each_compression_works(images, mirror):
    packers = [("", bytes), (".xz", lambda data: lzma.compress(data, preset=0)), (".gz", gzip.compress), (".zst", zstd)]
    for number, form in enumerate(FORMS):
        (ending, pack), content = packers[number % len(packers)], build(20 + number)
        images.run("add", form, *mirror.publish(f"/os.qcow2{ending}", pack(content), checksums="/SUMS", form=form))
        assert images.on_sale(form) == content


@pytest.mark.long
def test_a_failed_refresh_leaves_the_old_build_on_sale_and_the_others_are_refreshed(images, mirror):
    names = ("a-gone", "b-differs", "c-broken", "d-good")

    def publish(first):
        return {
            name: mirror.publish(f"/{name}", build(number), checksums=f"/{name}.sums")
            for number, name in enumerate(names, first)
        }

    for name, options in publish(30).items():
        images.run("add", name, *options, "--title", "Own", "--x86-level", "2")
    assert images.run("refresh").stdout.count("up to date") == 4

    publish(40)
    del mirror.files["/a-gone"]
    mirror.files["/b-differs"] = build(99)
    broken = hashlib.sha256(build(42)).hexdigest()
    images.proxy.rule = lambda request: Reply(507) if f"disks/image-{broken}" in request.path else None
    gone, differs, full = [line for line in images.run("refresh", exits=1).stderr.splitlines() if "error" in line]
    assert ("HTTP 404" in gone, "the file's hash is" in differs, "is full" in full) == (True, True, True)
    assert [images.on_sale(name) for name in names] == [build(30), build(31), build(32), build(43)]

    publish(40)
    images.proxy.rule = lambda _: None
    outcomes = [json.loads(line)["outcome"] for line in images.run("refresh", "--json").stdout.splitlines()]
    assert outcomes == ["refreshed", "refreshed", "refreshed", "current"]
    assert {(image["title"], image["x86_level"]) for image in images.all().values()} == {("Own", 2)}


@pytest.mark.long
def test_a_rejected_build_is_skipped_until_the_publisher_has_another(images, mirror, monkeypatch):
    entries = {"debian-13": catalog()["debian-13"].on_mirror(mirror.url)}
    for module in (image_builds, image_options):
        monkeypatch.setattr(module, "catalog", lambda: entries)
    mirror.publish_catalog("debian-13", build(50))
    images.run("add", "debian-13")
    images.run("refresh", "--back", "debian-13", exits=2)
    mirror.publish_catalog("debian-13", build(51))
    images.run("refresh")
    images.run("refresh", "--back", "debian-13")
    assert "rolled back" in images.run("refresh").stdout
    assert images.on_sale("debian-13") == build(50)

    # A later release has another URL in its catalog.
    entries["debian-13"] = catalog()["debian-12"].on_mirror(mirror.url)
    mirror.publish_catalog("debian-12", build(52))
    images.run("refresh", "debian-13")
    assert images.on_sale("debian-13") == build(52)


@pytest.mark.long
@pytest.mark.parametrize("is_copied_later", [False, True])
def test_a_build_without_a_copy_cannot_return_once_its_url_serves_another(images, mirror, is_copied_later):
    add = ("add", "debian-13", "--mirror", mirror.url)
    mirror.publish_catalog("debian-13", build(60))
    images.run(*add, "--no-copy")
    mirror.publish_catalog("debian-13", build(61))
    images.run(*((*add, "--replace") if is_copied_later else ("refresh",)))
    before = images.all()["debian-13"]
    assert "has no copy" in images.run("refresh", "--back", "debian-13", exits=2).stderr
    assert images.all()["debian-13"] == before


@pytest.mark.long
def test_a_rollback_undoes_a_replacement_by_a_file_and_a_rejected_build_is_named(images, mirror, tmp_path):
    def described():
        image = images.all()["debian-13"]
        return image["title"], image["default_user"], image["source"] and image["source"]["url"]

    add, back = ("add", "debian-13", "--mirror", mirror.url), ("refresh", "--back", "debian-13")
    by_file = ("add", "debian-13", "--replace", "--file", tmp_path / "golden")
    (tmp_path / "golden").write_bytes(build(72))
    mirror.publish_catalog("debian-13", build(70))
    images.run(*add, "--title", "Ours")
    before = described()
    mirror.publish_catalog("debian-13", build(71))
    images.run("refresh")
    images.run(*back)

    said = images.run(*by_file, "--default-user", "admin").stderr
    assert ("no longer follows" in said, "rolled back" in said, described()) == (True, False, ("Ours", "admin", None))
    images.run(*back)
    assert (described(), "rolled back" in images.run("refresh").stdout) == (before, True)
    for replacement in (by_file, (*add, "--replace")):
        assert "was rolled back before" in images.run(*replacement).stderr
    assert ("rolled back" in images.run(*add, "--replace").stderr, described()) == (False, before)


@pytest.mark.long
def test_a_chosen_user_is_kept_unless_the_catalogs_file_replaces_another(images, mirror, tmp_path):
    def user_after(*options):
        images.run("add", "debian-13", *options)
        return images.all()["debian-13"]["default_user"]

    mirror.publish_catalog("debian-13", build(75))
    (tmp_path / "golden").write_bytes(build(76))
    assert user_after("--mirror", mirror.url, "--default-user", "root") == "root"
    assert user_after("--mirror", mirror.url, "--replace") == "root"
    assert user_after("--file", tmp_path / "golden", "--replace") == "root"
    assert user_after("--mirror", mirror.url, "--replace") == "debian"


@pytest.mark.long
def test_a_replacement_keeps_the_description_and_names_what_it_loses(images, tmp_path):
    def add(number, *options):
        (tmp_path / "disk").write_bytes(build(number))
        said = images.run("add", "golden", "--file", tmp_path / "disk", *options).stderr
        return said, [images.all()["golden"][key] for key in ("title", "default_user", "x86_level")]

    add(80, "--title", "Ours", "--default-user", "admin", "--x86-level", "3", "--mdadm", "--firmware", "uefi")
    said, described = add(81, "--replace")
    assert ("--mdadm" in said, images.all()["golden"]["firmware"], described) == (True, "uefi", ["Ours", "admin", 3])
    assert add(81, "--replace", "--title", "", "--x86-level", "1")[1] == ["", "admin", 1]
    (tmp_path / "bios").write_bytes(b"\xeb\x63\x90".ljust(446, b"\x90") + raw()[446:])
    assert "--firmware uefi" in images.run("add", "golden", "--file", tmp_path / "bios", "--replace").stderr


@pytest.mark.long
def test_a_file_is_uploaded_in_parts_through_a_lost_answer(images, tmp_path):
    content, puts = raw().ljust(PART_BYTES, b"\0") + b"the last part".ljust(512), []
    (tmp_path / "disk.raw").write_bytes(content)

    def lose_one_answer(request):
        if request.method == "PUT" and "disks/image-" in request.path:
            puts.append(len(request.body))
            if len(puts) == 2:
                images.proxy.forward(request)
                return Reply(0)
        return None

    images.proxy.rule = lose_one_answer
    images.run("add", "own", "--file", tmp_path / "disk.raw")
    assert (puts, images.on_sale("own") == content) == ([PART_BYTES, 512, 512], True)
    assert "--replace" in images.run("refresh", "own", exits=1).stderr


@pytest.mark.long
def test_a_file_that_changes_during_its_upload_is_not_added(images, tmp_path, monkeypatch):
    (tmp_path / "disk").write_bytes(build(60))
    upload = image_builds.image_upload.upload

    def change_and_upload(*arguments, **options):
        (tmp_path / "disk").write_bytes(build(61))
        return upload(*arguments, **options)

    monkeypatch.setattr(image_builds.image_upload, "upload", change_and_upload)
    assert "has changed during its upload" in images.run("add", "own", "--file", tmp_path / "disk", exits=2).stderr
    assert not images.all()


@pytest.mark.long
def test_without_storage_a_copy_is_refused_before_the_download(stack, mirror):
    path = mirror.publish_catalog("almalinux-9", build(1))
    add = ("images", "add", "almalinux-9", "--mirror", mirror.url)
    assert ("--no-copy" in stack.run(*add, check=False).stderr, path in mirror.asked) == (True, False)
    assert "has no copy" in stack.run(*add, "--no-copy").stderr
    mirror.publish_catalog("almalinux-9", build(2))
    image = json.loads(stack.run("images", "refresh", "almalinux-9", "--json").stdout)
    stack.run("images", "remove", "almalinux-9")
    assert (image["url"], image["sha256"]) == (mirror.url + path, hashlib.sha256(build(2)).hexdigest())


@pytest.mark.long
def test_sha256_takes_a_url_and_copies_nothing(images, mirror):
    _, url, _, checksums = mirror.publish("/os.img", build(1), checksums="/SHA256SUMS", form="binary")
    images.run("add", "os", "--url", url, "--sha256", checksums)
    assert (images.all()["os"]["url"], images.all()["os"]["source"]) == (url, None)
    mirror.files["/os.img"] = build(2)
    assert "same build" in images.run("add", "other", "--url", url, "--sha256", checksums, exits=2).stderr


@pytest.mark.long
def test_a_compressed_image_does_not_go_on_sale_unread(images, mirror):
    packed = mirror.files["/download"] = lzma.compress(raw(), preset=0)
    sha256 = hashlib.sha256(packed).hexdigest()
    add = ("add", "os", "--sha256", sha256, "--format", "raw", "--url")
    assert "compressed with xz" in images.run(*add, f"{mirror.url}/download", exits=2).stderr
    for ending, said in (("raw.XZ?a=b", "compressed with xz"), ("vma.zst", "a Proxmox backup")):
        with pytest.raises(Refused, match=said):
            images.stack.client.post(
                "/v1/images", {"name": "os", "url": f"{mirror.url}/os.{ending}", "sha256": sha256, "format": "raw"}
            )
    assert "was not read" in images.run(*add, f"{mirror.url}/only-for-hosts").stderr
    images.run(*add, f"{mirror.url}/download", "--copy", "--replace")
    assert images.on_sale("os") == raw()


@pytest.mark.long
def test_a_disk_that_no_bios_boots_gets_uefi_or_a_warning(images, mirror):
    mirror.files["/disk"] = efi_disk()
    assert "boots by UEFI" in images.run("add", "found", "--url", f"{mirror.url}/disk").stderr
    assert "may not boot" in images.run("add", "stated", "--url", f"{mirror.url}/disk", "--firmware", "bios").stderr
    assert {name: image["firmware"] for name, image in images.all().items()} == {"found": "uefi", "stated": "bios"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("add a b --url URL", "give one name"),
        ("add a --url URL --file a", "either --url or --file"),
        ("add a --file a --no-copy", "leave out --no-copy"),
        ("add a --url /srv/a", "to --file"),
        ("add a --file URL", "to --url"),
        ("add a --file /no/such/file", "No such file"),
        ("add a --url URL --mirror URL", "leave one out"),
        ("add a --url URL --checksums ftp://a/b", "must be https"),
        ("add debian-13 --mirror mirror.invalid", "must be https"),
        ("refresh --back", "needs the name"),
    ],
)
def test_options_that_cannot_be_meant_are_refused_with_their_fix(images, mirror, line, said):
    assert said in images.run(*line.replace("URL", mirror.url).split(), exits=2).stderr
    assert not mirror.asked


@pytest.mark.long
def test_a_refresh_keeps_the_old_build_on_sale_if_the_new_one_outgrows_a_plan(images, mirror):
    plans = {"tiny": "1GiB", "small": "3GiB", "large": "5GiB"}
    for name, disk in plans.items():
        images.stack.run("plans", "add", name, "--vcpus", "1", "--memory", "1GiB", "--disk", disk, "--monthly", "5")
    options = mirror.publish("/os.qcow2", build(2), checksums="/SUMS")
    images.run("add", "copied", *options)
    images.run("add", "linked", *options, "--no-copy")
    mirror.publish("/os.qcow2", build(5), checksums="/SUMS")
    assert images.run("refresh", exits=1).stderr.count("no longer fits the plans small:") == 2
    assert (images.on_sale("copied"), images.all()["linked"]["disk_bytes"]) == (build(2), 5 << 30)
    assert "no longer fits the plans small:" in images.run("add", "copied", *options, "--replace").stderr
    assert images.on_sale("copied") == build(5)
    for name in plans:
        images.stack.client.delete(f"/v1/plans/{name}")


@pytest.mark.long
def test_a_checksum_file_may_list_one_name_in_several_folders(images, mirror):
    files = {"os.img": build(1), "small/os.img": build(2), "small/gui/os.img": build(3)}
    mirror.files |= {f"/v1/{path}": content for path, content in files.items()}
    lines = (f"{hashlib.sha256(content).hexdigest()}  ./{path}\n" for path, content in files.items())
    mirror.files["/v1/SUMS"] = "".join(lines).encode()
    images.run("add", "small", "--url", f"{mirror.url}/v1/small/os.img", "--checksums", f"{mirror.url}/v1/SUMS")
    assert images.on_sale("small") == build(2)


@pytest.mark.long
def test_a_replacement_keeps_the_cpu_level_and_the_firmware(images, mirror):
    def add(name, number, *options):
        images.run("add", name, *mirror.publish("/f.qcow2", build(number), checksums="/SUMS"), *options)
        return images.all()[name]

    add("debian-13", 1, "--x86-level", "3")
    assert add("debian-13", 2, "--replace")["x86_level"] == 3
    mirror.publish_catalog("debian-13", build(3))
    images.run("add", "debian-13", "--mirror", mirror.url, "--replace")
    assert images.all()["debian-13"]["x86_level"] == 3
    assert add("debian-13", 4, "--replace", "--x86-level", "2")["x86_level"] == 2

    assert add("windows", 5)["firmware"] == "bios"
    assert add("windows", 6, "--replace", "--os", "windows")["firmware"] == "uefi"
    assert add("windows", 7, "--replace")["firmware"] == "uefi"
    assert add("windows", 8, "--replace", "--firmware", "bios")["firmware"] == "bios"
    assert add("windows", 9, "--replace", "--os", "windows")["firmware"] == "bios"


@pytest.mark.long
@pytest.mark.parametrize("copy", ["--copy", "--no-copy"])
def test_a_refresh_keeps_the_format_of_a_raw_disk_without_a_boot_sector(images, mirror, copy):
    images.run("add", "own", *mirror.publish("/f.raw", b"a" * 4096, checksums="/SUMS"), "--format", "raw", copy)
    mirror.publish("/f.raw", b"b" * 4096, checksums="/SUMS")
    images.run("refresh")
    assert images.all()["own"]["sha256"] == hashlib.sha256(b"b" * 4096).hexdigest()
