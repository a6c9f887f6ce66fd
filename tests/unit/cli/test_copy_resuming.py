"""Large files: what travels when `cp` is repeated, what a cut copy leaves, holes, and growing files."""

import fcntl
import hashlib
import os
import random
import re
import shutil
import signal
import subprocess
import time
from types import SimpleNamespace

import pytest

from bettercompute.cli import copy_download, copy_upload
from bettercompute.cli.client import ApiClient
from bettercompute.cli.copy_dialogue import Dialogue, escaped
from bettercompute.cli.copy_exchange import CopyFailed, CopyProgress
from bettercompute.protocol.limits import KIB, MIB
from tests.unit.cli.copy_bench import BOUND_S, api, copy, here, served, shim, there, tree, until  # noqa: F401 - fixtures
from tests.unit.cli.tunnel_api import PROGRAM, TOKEN
from tests.unit.cli.window import Window

# ruff: noqa: F811 - the fixtures above are arguments
CONTENT = random.Random(1).randbytes(3 * MIB)
both_ways = pytest.mark.parametrize("to_node", [False, True])


def names_in(folder):
    return [path.name for path in folder.iterdir()]


def places(source, target, *, to_node):
    return (str(source), f"web-7:{target}") if to_node else (f"web-7:{source}", str(target))


@pytest.fixture
def moved(api, monkeypatch):
    """Copy in this process, and return how many bytes travelled."""

    def run(source, target, *, to_node, preserve=False):
        counts = []
        monkeypatch.setattr(CopyProgress, "add", lambda _, count: counts.append(count))
        client = ApiClient(address=f"http://127.0.0.1:{api.port}", token=TOKEN)
        options = {"recursive": True, "root": False, "why": "", "preserve": preserve}
        if to_node:
            copy_upload.upload(client, "web-7", [str(source)], str(target), **options)
        else:
            copy_download.download(client, "web-7", str(source), str(target), **options)
        return sum(counts)

    return run


def cut(api, here, there, *, to_node, signalled=False):
    """Leave a copy of `here/app` when about 2 MiB of its large file have passed, and return its part."""
    (here / "app").mkdir()
    (here / "app/large").write_bytes(CONTENT)
    stall = f"head -c {2 * MIB}; cat >/dev/null; exec sleep 600"
    if not to_node:
        stall = f"case $* in *large) head -c {2 * MIB} large; exec sleep 600 ;; esac"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", shim(here, "dd" if to_node else "cat", stall)["PATH"])
        command = [*PROGRAM, "cp", "-r", *places(here / "app", there, to_node=to_node)]
        with subprocess.Popen(command, env=api.environment, stderr=subprocess.PIPE, text=True) as process:
            try:
                until(lambda: any(part.stat().st_size > MIB for part in there.glob(".better-compute.*/parts/*")))
                process.send_signal(signalled) if signalled else api.cut_all()
                assert process.wait(BOUND_S) == (-signalled if signalled else 3)
                assert signalled == signal.SIGTERM or re.search("the same command|copy again", process.stderr.read())
            finally:
                process.kill()
    until(lambda: api.programs[-1].returncode is not None)
    [part] = there.glob(".better-compute.*/parts/*")
    return part


@both_ways
@pytest.mark.parametrize("signalled", [False, signal.SIGTERM, signal.SIGINT])
def test_a_cut_copy_changes_nothing_and_resumes(api, moved, here, there, to_node, signalled):
    (there / "app").mkdir()
    (there / "app/large").write_text("old")
    missing = len(CONTENT) - cut(api, here, there, to_node=to_node, signalled=signalled).stat().st_size
    assert (there / "app/large").read_text() == "old"
    assert missing <= moved(here / "app", there, to_node=to_node) < missing + 20 * KIB
    assert (there / "app/large").read_bytes() == CONTENT
    assert names_in(there) == ["app"]


@both_ways
def test_a_part_that_differs_is_not_trusted(api, moved, here, there, to_node):
    with cut(api, here, there, to_node=to_node).open("r+b") as part:
        part.seek(MIB)
        part.write(b"wrong")
    assert moved(here / "app", there, to_node=to_node) >= len(CONTENT)
    assert (there / "app/large").read_bytes() == CONTENT


@both_ways
@pytest.mark.parametrize("linked", ["part", "parts"])
def test_nothing_is_written_through_a_link_in_a_scratch_folder(api, moved, here, there, to_node, linked):
    part = cut(api, here, there, to_node=to_node)
    (here / "outside").mkdir()
    (here / "outside" / part.name).write_text("mine")
    part.unlink()
    if linked == "part":
        part.symlink_to(here / "outside" / part.name)
    else:
        part.parent.rmdir()
        part.parent.symlink_to(here / "outside")
    moved(here / "app", there, to_node=to_node)
    assert (here / "outside" / part.name).read_bytes() == b"mine"
    assert tree(there / "app") == tree(here / "app")


@both_ways
def test_a_scratch_folder_that_others_may_write_is_not_used(api, moved, here, there, to_node):
    cut(api, here, there, to_node=to_node).parent.parent.chmod(0o777)
    assert moved(here / "app", there, to_node=to_node) >= len(CONTENT)


@pytest.mark.parametrize("is_link", [False, True])
def test_what_another_user_left_in_a_folder_like_tmp_is_refused(api, here, there, monkeypatch, is_link):
    (here / "planted").write_text("new")
    old = here / "outside" if is_link else there / "planted"
    old.write_text("old")
    if is_link:
        (there / "planted").symlink_to(old)
    other_owner = 'case $* in "-c %u -- "*/planted) echo 54321; exit ;; esac'
    monkeypatch.setenv("PATH", shim(here, "stat", other_owner)["PATH"])
    there.chmod(0o1777)
    ended = copy(api, here, "planted", f"web-7:{there}")
    assert (ended.returncode, "is another user's" in ended.stderr, old.read_text()) == (1, True, "old")
    there.chmod(0o755)
    assert (copy(api, here, "planted", f"web-7:{there}").returncode, old.read_text()) == (0, "new")


@both_ways
def test_a_file_that_is_there_does_not_travel_but_one_that_only_looks_so_does(moved, here, there, to_node):
    (here / "large").write_bytes(CONTENT)
    os.utime(here / "large", (1e9, 1e9))
    (there / "renamed").write_bytes(CONTENT)
    assert moved(here / "large", there / "renamed", to_node=to_node, preserve=True) == 0
    assert (there / "renamed").stat().st_mtime == 1e9
    (there / "renamed").write_bytes(CONTENT[:-1] + b"?")
    os.utime(there / "renamed", (1e9, 1e9))
    assert moved(here / "large", there / "renamed", to_node=to_node) == len(CONTENT)
    assert tree(there) == {"renamed": tree(here)["large"]}


@both_ways
def test_a_later_copy_removes_only_abandoned_parts(moved, here, there, to_node):
    (here / "small").write_text("small")
    names = {".better-compute.partial.old": 25, ".better-compute.partial.recent": 23, ".better-compute.backup": 25}
    for name, hours in names.items():
        (there / name).mkdir()
        (there / name / "part").touch()
        os.utime(there / name / "part", (0, time.time() - hours * 3600))
        os.utime(there / name, (0, 0))
    moved(here / "small", there, to_node=to_node)
    assert set(names_in(there)) == {"small", *list(names)[1:]}


@both_ways
def test_a_second_copy_of_the_same_files_waits_for_the_first(api, here, there, to_node):
    scratch = cut(api, here, there, to_node=to_node).parent.parent
    lock = os.open(scratch, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    command = [*PROGRAM, "cp", "-r", *places(here / "app", there, to_node=to_node)]
    with subprocess.Popen(command, env=api.environment, stderr=subprocess.PIPE, text=True) as process:
        said = process.stderr.readline()
        shutil.rmtree(scratch)
        os.close(lock)
        assert (process.wait(BOUND_S), said.startswith("waiting for another copy")) == (0, True)
    assert tree(there / "app") == tree(here / "app")


@both_ways
@pytest.mark.parametrize("openssl", ["", '[ "$1" != mac ] || exit 1', '[ "$1" != mac ] || exec echo 00', "exit 127"])
def test_one_wrong_bit_is_noticed_with_any_openssl(moved, here, there, monkeypatch, to_node, openssl):
    monkeypatch.setenv("PATH", shim(here, "openssl", openssl)["PATH"])
    (here / "large").write_bytes(CONTENT)
    moved(here / "large", there, to_node=to_node)
    assert (there / "large").read_bytes() == CONTENT

    (here / "large").write_bytes(b"x" * MIB + b"|" + b"x" * MIB)
    read, write = Dialogue.read, Dialogue.write
    monkeypatch.setattr(Dialogue, "read", lambda self: read(self).replace(b"|", b"}"))
    monkeypatch.setattr(Dialogue, "write", lambda self, data: write(self, data.replace(b"|", b"}")))
    with pytest.raises(CopyFailed, match="nothing was copied" if to_node else "failed its checksum"):
        moved(here / "large", there, to_node=to_node)
    assert (there / "large").read_bytes() == CONTENT


@both_ways
def test_a_node_with_openssl_3_does_not_hash_a_new_large_file(moved, here, there, monkeypatch, to_node):
    if subprocess.run(["sh", "-c", "openssl mac -help"], capture_output=True, check=False).returncode:
        pytest.skip("OpenSSL 3 is not installed")
    monkeypatch.setenv("PATH", shim(here, "openssl", f'echo "$1" >> {here}/calls')["PATH"])
    (here / "large").write_bytes(CONTENT)
    moved(here / "large", there, to_node=to_node)
    assert set((here / "calls").read_text().split()) == {"mac"}


def test_a_full_disk_keeps_no_part(api, here, there, monkeypatch):
    (here / "large").write_bytes(CONTENT)
    monkeypatch.setenv("PATH", shim(here, "dd", 'set -- "$@" of=/dev/full')["PATH"])
    ended = copy(api, here, "large", f"web-7:{there}")
    assert (ended.returncode, "No space left" in ended.stderr, names_in(there)) == (1, True, [])


@both_ways
@pytest.mark.parametrize("busybox", [False, True])
def test_holes_stay_holes(moved, here, there, tmp_path, monkeypatch, to_node, busybox):
    if busybox:
        if not shutil.which("busybox"):
            pytest.skip("busybox is not installed")
        (tmp_path / "bin").mkdir()
        subprocess.run(["busybox", "--install", "-s", tmp_path / "bin"], check=True)
        monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    with (here / "disk image").open("wb") as image:
        for offset in (5, MIB, MIB + 20 * KIB, 5 * MIB - 1):
            image.seek(offset)
            image.write(CONTENT[:9000])
        image.truncate(8 * MIB)
    count = moved(here / "disk image", there, to_node=to_node)
    assert (there / "disk image").stat().st_blocks * 512 < MIB or (busybox and to_node)
    moved(here, there, to_node=to_node, preserve=True)
    assert tree(there / "here") == tree(here)
    assert count < (MIB if to_node else 9 * MIB)


def test_extents_cover_all_data_from_any_start(tmp_path):
    chance = random.Random(2)
    for _ in range(20):
        with (tmp_path / "file").open("w+b", buffering=0) as file:
            for _ in range(chance.randrange(6)):
                os.pwrite(file.fileno(), b"x" * chance.randrange(1, 9000), chance.randrange(MIB // 2))
            size, start = file.truncate(chance.randrange(MIB // 2, MIB)), chance.randrange(MIB // 2)
            *extents, last = copy_upload._extents(file.fileno(), start, size)
            content = os.pread(file.fileno(), size, 0)
        assert last == (size, 0)
        assert sum(content.count(b"x", at, at + length) for at, length in extents) == content.count(b"x", start)


def test_the_shell_reads_back_any_name():
    chance = random.Random(3)
    names = [bytes(chance.choices(b"\\0c7 \n\t%-*\xff\xc3", k=chance.randrange(1, 9))) for _ in range(200)]
    lines = "".join(f"{escaped(os.fsdecode(name))}\n" for name in names).encode()
    script = 'while read -r name; do printf "%b/" "$name"; done'
    assert subprocess.check_output(["sh", "-c", script], input=lines).split(b"/")[:-1] == names


@pytest.mark.parametrize(("program", "size"), [("cat", MIB), ("tar", MIB - 100)])
def test_a_log_that_grows_is_copied_with_a_note(api, here, there, monkeypatch, program, size):
    (there / "app.log").write_bytes(CONTENT[:size])
    grow = "echo line >> app.log"
    if program == "tar":
        grow = f'[ $1 = --version ] || set -- --checkpoint=50 --checkpoint-action=exec="{grow}" "$@"'
    monkeypatch.setenv("PATH", shim(here, program, grow)["PATH"])
    ended = copy(api, here, "-r", f"web-7:{there}", "logs")
    assert (ended.returncode, "app.log" in ended.stderr, "changed" in ended.stderr) == (0, True, True)
    assert (here / "logs/app.log").read_bytes()[:size] == CONTENT[:size]


@both_ways
def test_a_terminal_shows_progress(api, here, there, to_node):
    (here / "large").write_bytes(CONTENT)
    window = Window(api.environment, "cp", *places(here / "large", there, to_node=to_node))
    window.wait_for("large  100%  3.0 MiB")
    assert window.ended() == 0


def test_very_many_nodes_need_their_number_typed(api, here, there):
    (here / "a").write_text("a")
    for answer, has_copied in (("y", False), ("101", True)):
        window = Window(api.environment, "cp", str(here / "a"), f"web-[1-101]:{there}")
        window.wait_for("Type the number of nodes")
        window.type(f"{answer}\r")
        window.wait_for("web-[1-6,8-101]: there is no node web-[1-6,8-101]" if has_copied else "not confirmed")
        assert (window.ended(), (there / "a").exists()) == (1, has_copied)


@pytest.mark.parametrize("size", [1, 3, 5, 100])
def test_a_download_ends_at_its_boundary_wherever_the_frames_are_cut(size):
    content = b"0-01-012-0123-0012"
    output = content + b"01234 0\n"
    pieces = [output[start : start + size] for start in range(0, len(output), size)]
    dialogue = SimpleNamespace(read=lambda: pieces.pop(0), unread=lambda rest: pieces.insert(0, rest))
    section = copy_download._Section(dialogue, b"01234", lambda _: None, hashlib.sha256(), source="file")
    assert (b"".join(iter(section.next_piece, b"")), b"".join(pieces)) == (content, b" 0\n")
