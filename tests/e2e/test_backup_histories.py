"""Restarts, restores, old images, copies, new installations, wrong clocks and retention, in any order, on one target.

A restore has all that was saved of the history that it names, or it stops and asks. With one history it asks nothing.
The model knows what the test has committed and what a status has called saved. It reads no file of the backup.
"""

import itertools
import json
import os
import random
import shutil
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

import pytest

from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.server.continuous import settings
from bettercompute.services.doctor.finding import Level
from bettercompute.store import connect, embedded
from tests.e2e.conftest import until
from tests.e2e.server_machines import Machine, db
from tests.seeds import seeds

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
SKEWS_MS = (2 * HOUR_MS, 2 * HOUR_MS, -2 * HOUR_MS, -2 * HOUR_MS, 30 * DAY_MS, -400 * DAY_MS)
ENDINGS = ("stop", "kill", "crash")
RUNNING_MAX = 2


@dataclass(frozen=True)
class Disk:
    """What a machine's database holds. Rows are numbered in the order of their commits, over all machines."""

    rows: tuple = ()
    """The first of them identifies the installation."""
    follows: frozenset = frozenset()
    """The runs that it continues from their very end."""
    abandons: frozenset = frozenset()
    """The runs that the operator has decided against."""
    gives_up: frozenset = frozenset()
    """Their saved rows, until its next start."""


@dataclass(eq=False)
class Run:
    """A server from its start to its end."""

    machine: Machine = field(repr=False)
    follows: frozenset = field(repr=False)
    rows: tuple
    least: tuple
    """What it began with, or has saved since."""
    has_saved: bool = False

    def may_restore_as(self, rows):
        return len(rows) >= len(self.least) and rows == self.rows[: len(rows)]


class World:
    """The machines and the model. Each method changes both."""

    def __init__(self, folder, seed):
        self.folder, self.target, self.dice = folder, folder / "target", random.Random(seed)
        self.disks, self.running, self.story = {}, {}, []
        self.runs = []
        self.tips = []  # the runs that no saved run has continued or abandoned
        self.owed = set()  # the saved rows that nobody has given up
        self.sold = set()  # the rows that became the key
        self.times = {}  # for a row, a time between it and the next, and its database's rows then
        self.promised = set()  # the rows whose time a restore must reach
        self.had_wrong_clock = False
        self._rows, self._names = itertools.count(1), itertools.count(1)

    def tell(self, sentence):
        self.story.append(sentence)

    def machine(self, kind):
        return Machine(self.folder / f"{kind}{next(self._names)}")

    def histories(self):
        """Return the last run of each line of history that the target may hold."""
        return [run for run in self.tips if not any(run in other.follows for other in self.tips)]

    def is_forked(self):
        """Return whether no one history has all the rows that are owed."""
        return not any(self.owed <= set(run.rows) for run in self.tips)

    def start(self, machine, **options):
        while len(self.running) >= RUNNING_MAX:
            self.end(self.dice.choice(list(self.running)))
        self.tell(f"{machine.name} starts with {self.disks[machine].rows} {options or ''}")
        machine.start(**options)
        disk = self.disks[machine]
        self.running[machine] = Run(machine, disk.follows, rows=disk.rows, least=disk.rows)
        self.runs.append(self.running[machine])
        self.tips.append(self.running[machine])
        self.owed -= disk.gives_up
        self.disks[machine] = replace(disk, gives_up=frozenset())

    def serve(self, machine):
        """Start a server, which now and then dies before it is known to have saved anything."""
        self.start(machine)
        if self.dice.random() < 0.2:
            files = self.files()
            until(lambda: self.files() - files, pause_s_max=0.02)
            self.end(machine, self.dice.choice(("kill", "crash")))
        else:
            self.sell(machine)

    def end(self, machine, how=None):
        how = how or self.dice.choice(ENDINGS)
        if self.dice.random() < 0.5:
            self.commit(machine)
        self.tell(f"{machine.name}: {how}")
        run, disk = self.running.pop(machine), self.disks[machine]
        machine.end(how)
        self.disks[machine] = replace(disk, follows=disk.follows | {run})

    def commit(self, machine, *, is_key=False):
        run, row = self.running[machine], next(self._rows)
        self.tell(f"{machine.name} commits {row}")
        if is_key:
            durable_files.replace_file(LocalFiles(), machine.key_file, str(row).encode())
            self.sold.add(row)
        machine.commit(row)
        run.rows += (row,)
        self.disks[machine] = replace(self.disks[machine], rows=run.rows)
        return row

    def sell(self, machine):
        """Commit a row, make it the key, and wait until both are saved."""
        run, row = self.running[machine], self.commit(machine, is_key=True)
        if not machine.skew_ms.value:
            self.times[row] = datetime.now(UTC) + timedelta(milliseconds=1), run.rows
            self.promised |= {row} if run.has_saved else set()
        machine.await_upload()
        self.tell(f"{machine.name} has saved {run.rows}")
        run.least, run.has_saved = run.rows, True
        self.owed |= set(run.rows)
        disk = self.disks[machine]
        self.tips = [tip for tip in self.tips if tip not in disk.follows | disk.abandons]

    def replaceable_by(self, rows):
        """Return the tips of that installation, except for running ones: they write what no decision has seen."""
        return frozenset(run for run in self.tips if run.rows[0] == rows[0]) - set(self.running.values())

    def some_server(self):
        if not self.running:
            machine = self.tips[-1].machine
            self.start(machine)
            self.sell(machine)
        return self.dice.choice(list(self.running))

    def enable(self, machine):
        self.tell(f"{machine.name}: enable")
        return machine.db("continuous", "enable", self.target, "--interval", 1, "--keep-days", 1)

    def files(self):
        return {folder + "/" + name for folder, _, names in os.walk(self.target) for name in names}

    def restore(self, machine, *options):
        """Return the restored rows, or else the refusal."""
        had_database = embedded.exists(machine.data_dir)
        done = machine.db("continuous", "restore", self.target, *options, "--json")
        if done.returncode:
            result = " ".join(done.stderr.split())
            assert embedded.exists(machine.data_dir) == had_database
        else:
            result = machine.numbers()
            if "--history" in options:
                assert json.loads(done.stdout)["history"] == options[options.index("--history") + 1]
        self.tell(f"{machine.name}: restore {' '.join(options)} -> {result}")
        return result


@dataclass(frozen=True)
class Drill:
    """A restore on a new machine."""

    machine: Machine
    options: tuple
    result: tuple | str

    def asks_for(self, option):
        return isinstance(self.result, str) and option in self.result


def drills(world, *options, is_abandoned=False):
    """Restore, and give every answer to each question. Only a time that `is_abandoned` may ask without a fork."""
    machine = world.machine("new")
    drill = Drill(machine, options, world.restore(machine, *options))
    if drill.asks_for("--history") and "--history" not in options:
        assert is_abandoned or len(world.histories()) > 1, "the restore asks, although there is one history"
        listed = json.loads(succeed(db("continuous", "list", world.target, "--json")))["histories"]
        world.tell(f"listed: {listed}")
        answers = [("--history", one["id"]) for one in listed if is_abandoned or one["state"] != "abandoned"]
    elif drill.asks_for("--occurrence") and "--occurrence" not in options:
        assert world.had_wrong_clock, "the restore asks, although all clocks were right"
        answers = [("--occurrence", number) for number in "123"]
    else:
        return [drill]
    return [one for answer in answers for one in drills(world, *options, *answer, is_abandoned=is_abandoned)]


def restores_to_the_end(world):
    found = drills(world)
    assert all(isinstance(drill.result, tuple) for drill in found), "a restore to the end fails"
    lost = world.owed.difference(*(drill.result for drill in found))
    assert not lost, f"the saved rows {sorted(lost)} are in no restore"
    for drill in found:
        assert any(run.may_restore_as(drill.result) for run in world.tips), f"{drill.result} is none of {world.tips}"
        check_key(world, drill)
    return sorted(found, key=lambda drill: drill.result)


def restores_to_a_time(world):
    """A time that is not promised may be refused, but never restored wrongly."""
    kept = {row for run in world.histories() for row in run.rows}
    promised, rows = world.promised & kept, sorted(world.times)
    [row] = world.dice.choices(rows, [4 if one in promised else 1 for one in rows])
    until_time, wanted = world.times[row]
    world.tell(f"back to {wanted}")
    found = drills(world, "--until", until_time.isoformat(timespec="milliseconds"), is_abandoned=row not in kept)
    runs = world.tips if row in kept else world.runs
    # By a wrong clock, another history may have passed that time at any of its rows.
    lasts = {one for run in runs for one in run.rows} if world.had_wrong_clock else [row]
    others = {tuple(one for one in run.rows if one <= last) for run in runs for last in lasts}
    for drill in found:
        if isinstance(drill.result, tuple) and "--occurrence" not in drill.options:
            may_be_another = "--history" in drill.options or row not in kept
            assert drill.result == wanted or (may_be_another and drill.result in others), f"it is not {wanted}"
    right = [drill for drill in found if drill.result == wanted]
    assert right or row not in promised, f"no restore has {wanted}"
    for drill in right:
        check_key(world, drill)
    return right


def check_key(world, drill):
    assert int(drill.machine.key_file.read_text()) == max(world.sold.intersection(drill.result))


def check_doctor(world):
    """It fails on each server if the saved rows lie on several lines, and on none if there is one line."""
    is_forked = world.is_forked()
    if is_forked or len(world.histories()) == 1:
        for machine in world.running:
            world.tell(f"{machine.name}: doctor must {'fail' if is_forked else 'not fail'}")
            until(machine.finding, accept=lambda finding: (finding.level is Level.FAILED) == is_forked)


def verify(world, options):
    """No step has damaged a file."""
    for machine in list(world.running):
        world.end(machine)
    succeed(db("continuous", "verify", world.target, *options))


def succeed(done):
    assert done.returncode == 0, done.stderr
    return done.stdout


def sell(world):
    world.sell(world.some_server())


def restart(world):
    machine = world.some_server()
    world.end(machine)
    world.serve(machine)


def enable_again(world):
    machine = world.some_server()
    succeed(world.enable(machine))
    world.sell(machine)


def take_image(world):
    machine, image = world.some_server(), world.machine("image")
    if is_cold := world.dice.random() < 0.5:
        world.end(machine)
    world.tell(f"{image.name} is a snapshot of {machine.name}")
    machine.copy_disk(image)
    world.disks[image] = world.disks[machine]
    if is_cold:
        world.start(machine)
    world.sell(machine)
    return machine, image


def boot_old_image(world):
    machine, image = take_image(world)
    world.end(machine)
    world.serve(image)


def try_a_copy(world):
    machine, copy = take_image(world)
    world.serve(copy)
    if copy in world.running and world.dice.random() < 0.5:
        world.end(copy)
    if machine in world.running:
        world.sell(machine)


def move_the_disk(world):
    machine, successor = world.some_server(), world.machine("moved")
    world.end(machine)
    world.tell(f"{successor.name} is a snapshot of {machine.name}")
    machine.copy_disk(successor)
    world.disks[successor] = world.disks[machine]
    world.serve(successor)


def boot_any_disk(world):
    if stopped := [machine for machine in world.disks if machine not in world.running]:
        world.serve(world.dice.choice(stopped))


def install(world):
    """`enable` may refuse another installation's target, but not if it cannot see what that holds."""
    end_most(world)
    machine = world.machine("installed")
    machine.start()
    try:
        done = world.enable(machine)
    finally:
        machine.end("stop")
    if done.returncode:
        assert world.tips, done.stderr
        assert "installation" in done.stderr
        assert settings.read(machine.config) is None
        if world.dice.random() < 0.5:
            return
        world.tell(f"{machine.name}: enable, while the target is not mounted")
        mount = world.folder / f"{machine.name}-mount"
        succeed(machine.db("continuous", "enable", mount, "--interval", 1, "--keep-days", 1))
        settings.write(machine.config, replace(settings.read(machine.config), target=str(world.target)))
    world.disks[machine] = Disk()
    world.start(machine)
    world.sell(machine)


def end_most(world):
    for machine in list(world.running):
        if world.dice.random() < 0.8:
            world.end(machine)


def go_on_from(world, found):
    """Serve one of these restores, on its new machine or over the database of an old one."""
    drill = world.dice.choice(found)
    machine, rows = drill.machine, drill.result
    if not world.running and world.dice.random() < 0.4:
        machine = world.dice.choice(list(world.disks))
        machine.skew_ms.value = 0
        assert world.restore(machine, *drill.options, "--replace") == rows
    seen = {"abandons" if drill.options else "follows": world.replaceable_by(rows)}
    world.disks[machine] = Disk(rows, gives_up=frozenset(world.owed - set(rows)), **seen)
    if machine is drill.machine or world.dice.random() < 0.5:
        succeed(world.enable(machine))
    world.serve(machine)


def restore_to_the_end(world):
    end_most(world)
    go_on_from(world, restores_to_the_end(world))


def restore_to_a_time(world):
    sell(world)
    end_most(world)
    if found := restores_to_a_time(world):
        go_on_from(world, found[:1])


def restore_a_dump(world):
    machine = world.some_server()
    dump, rows = world.folder / f"{len(world.story)}.backup", world.disks[machine].rows
    world.tell(f"{machine.name}: a dump, which is restored there")
    succeed(machine.db("backup", dump))
    world.sell(machine)
    world.end(machine)
    succeed(machine.db("restore", dump, "--replace"))
    world.disks[machine] = Disk(rows)
    world.serve(machine)


def take_over(world):
    if not world.is_forked():
        try_a_copy(world)
    machine = world.some_server()
    for other in [other for other in world.running if other is not machine and world.dice.random() < 0.8]:
        world.end(other)
    world.tell(f"{machine.name}: take-over")
    done, disk = machine.db("continuous", "take-over", "--yes"), world.disks[machine]
    if done.returncode and "another installation" in done.stderr:
        assert any(run.rows[0] != disk.rows[0] for run in world.tips)
        return
    assert done.returncode == 0 or (len(world.running) > 1 and "still writes" in done.stderr), done.stderr
    world.disks[machine] = replace(disk, abandons=disk.abandons | world.replaceable_by(disk.rows))
    world.owed &= set(disk.rows)
    world.sell(machine)


def set_clock(world):
    """The clock is wrong from a start or from now on. Most often it is then corrected."""
    machine, skew_ms = world.some_server(), world.dice.choice(SKEWS_MS)
    if at_start := world.dice.random() < 0.5:
        world.end(machine)
    world.had_wrong_clock = True
    for machine.skew_ms.value in (skew_ms, 0) if world.dice.random() < 0.7 else (skew_ms,):
        world.tell(f"{machine.name}: the clock is off by {machine.skew_ms.value // HOUR_MS} h")
        if at_start and machine not in world.running:
            world.start(machine)
        machine.await_upload()
        world.sell(machine)
        if abs(skew_ms) > DAY_MS:  # by that clock, the earlier times have expired
            world.promised.clear()


def lose_the_target(world):
    machine, away = world.some_server(), world.folder / "unmounted"
    for one in list(world.running):
        world.end(one)
    world.tell("the target is unmounted")
    world.target.rename(away)
    world.start(machine)
    until(machine.status, accept=lambda status: status.problem)
    world.commit(machine)
    if restarts := world.dice.random() < 0.5:
        world.end(machine, "kill")
    world.tell("the target is back")
    away.rename(world.target)
    if restarts:
        world.start(machine)
    world.sell(machine)


def let_files_expire(world):
    """Run with days of no length until a file is deleted, and end then, maybe before the next one is."""
    machine = world.some_server()
    world.end(machine)
    world.start(machine, has_short_days=True)
    world.sell(machine)
    files = {name for name in world.files() if name.endswith(".gz")}
    for _ in range(8):  # a server in conflict deletes nothing
        if files <= world.files():
            machine.await_upload()
    world.tell(f"{len(files - world.files())} of {len(files)} files are deleted")
    world.end(machine)
    world.promised.clear()


STEPS = {
    sell: 1,
    restart: 3,
    enable_again: 1,
    take_image: 1,
    boot_old_image: 2,
    try_a_copy: 2,
    move_the_disk: 1,
    boot_any_disk: 2,
    install: 1,
    restore_to_the_end: 3,
    restore_to_a_time: 3,
    restore_a_dump: 1,
    take_over: 2,
    lose_the_target: 1,
    set_clock: 3,
    let_files_expire: 3,
}


def steps_of(seed):
    dice = random.Random(f"steps {seed}")
    return dice.choices(list(STEPS), list(STEPS.values()), k=dice.randint(2, 10))


# Each run plays an old image, and a copy of a restored server.
@pytest.mark.parametrize("seed", seeds(200, in_every_run=(50, 142)))
def test_a_restore_has_all_of_its_history_or_asks(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(connect._TIMELINES, "admit", lambda _: True)  # one process asks all databases
    world = World(tmp_path, seed)
    try:
        for step in (install, *steps_of(seed)):
            world.tell(f"# {step.__name__}")
            step(world)
        world.tell("# the last restores")
        *_, last = restores_to_the_end(world)
        restores_to_a_time(world)
        check_doctor(world)
        verify(world, last.options)
    except BaseException as error:
        error.add_note("\n".join(world.story))
        raise
    finally:
        for machine in world.running:
            machine.end("kill")
    shutil.rmtree(tmp_path)  # each machine takes up to 100 MB
