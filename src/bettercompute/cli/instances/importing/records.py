"""The state of an import, saved on the old host so that the same command can resume after it was killed.

The source is the original VM. A pass is one copy of its disks, and the switch is the cutover: the source is shut down,
a last pass is made, and the instance takes its place.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path

from bettercompute.cli.instances.importing.source import Source, refuse_source
from bettercompute.errors import Refused
from bettercompute.system import environment

__all__: list[str] = []


@dataclass(slots=True, kw_only=True)
class ImportRecord:
    """What the import has done to one VM.

    Each field is saved before the step that it describes, so that a killed command leaves no change unrecorded.
    Whether it is safe to start the instance is never decided from this record.
    """

    path: Path
    instance_id: str = ""
    source: str = ""
    """The `Source.identity` of the VM, whose copies may share its UUID and so this file. Empty up to release 0.5.0."""
    had_autostart: bool = False
    """The import has turned the source's autostart off."""
    is_locked: bool = False
    """The import has locked the source."""
    was_switched: bool = False
    """The source was switched over to `instance_id`. If that instance is gone, the import was rolled back."""
    shutdown_at_ms: int | None = None
    """When the import asked the source to shut down. None: it has not, or that shutdown has failed."""
    backing_files: dict[str, str] = field(default_factory=dict)
    """The format of each backing file, by path. libvirt lists them only while the domain runs."""
    is_switching: bool = False
    """The source may be off, and the instance's guest has not answered yet."""
    came_protected: bool = False
    """The instance was already protected from deletion at the switch, so a rollback may lift the protection.

    A protection that somebody adds later blocks the rollback.
    """
    stays_stopped: bool = False
    """The instance is not started after the switch."""
    ran_without_autostart: bool = False
    """At the latest pass, the source was running although its autostart was off.

    A VM with autostart off is otherwise taken to be suspended, and its instance is left stopped.
    """
    has_new_addresses: bool | None = False
    """The instance was reserved without any IP address of the source. None: unknown, as the import began elsewhere."""
    unused_addresses: list[str] = field(default_factory=list)
    """The IP addresses at which the source did not answer before its shutdown, although it answered at others."""
    reusable_name: str = ""
    """The VM's VMID or name, which a later VM may get: see `Source.reusable_name`. Empty up to release 0.5.0."""
    switch_began_at_ms: int | None = None
    shutdown_timed_out: bool = False
    """The guest was asked to shut down and still ran at the timeout. It may have obeyed since."""
    kept_addresses: list[str] = field(default_factory=list)
    """The instance's IP addresses at the switch, if they came from the source. The source's disks still have them."""
    disk_fingerprints: dict[str, str] = field(default_factory=dict)
    """A fingerprint of each source disk after its shutdown, by the volume id of its copy: see `only_copies`."""
    has_named_addresses: bool = False
    """An earlier run has named the instance's IP addresses with `--address`."""
    keep_stopped: bool | None = None
    """The latest `--keep-stopped` or `--no-keep-stopped` for this instance. None: neither was given."""

    def is_for(self, instance_id: str, source: Source) -> bool:
        """Return whether it describes the import of this source into this instance."""
        return self.instance_id == instance_id and not self.is_of_another(source)

    def is_rolled_back(self) -> bool:
        """Return whether a switch was made, and nothing of it is left to undo on the source."""
        return self.was_switched and not (self.is_locked or self.is_switching or self.shutdown_timed_out)

    def is_of_another(self, source: Source) -> bool:
        """Return whether it is known to describe another VM that has the source's UUID."""
        return self.source not in ("", source.identity())

    def is_left_down(self, source: Source) -> bool:
        """Return whether a switch is unfinished, or was called off for a guest that has then shut down after all."""
        return self.is_switching or (self.shutdown_timed_out and source.is_off())

    def assign_to(self, source: Source) -> None:
        """Make it the record of a source, which inherits nothing that was done to another VM."""
        if self.is_of_another(source):
            empty = ImportRecord(path=self.path)
            for record_field in fields(self):
                setattr(self, record_field.name, getattr(empty, record_field.name))
        self.source, self.reusable_name = source.identity(), source.reusable_name()

    def save(self) -> None:
        """Replace the file, durably."""
        values = {name: value for name, value in asdict(self).items() if name != "path"}
        new = self.path.with_suffix(".new")
        with new.open("w", encoding="utf-8") as file:
            json.dump(values, file)
            file.flush()
            os.fsync(file.fileno())
        new.replace(self.path)
        folder = os.open(self.path.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def read(uuid: str) -> ImportRecord:
    """Return the record of the VM with a UUID, or an empty one."""
    path = _path_of(uuid)
    try:
        return ImportRecord(path=path, **json.loads(path.read_bytes()))
    except FileNotFoundError:
        return ImportRecord(path=path)
    except ValueError, TypeError:
        raise refuse_source(f"{path} is damaged", "remove it, and check the VM's autostart yourself") from None


def find_namesake(source: Source, *, uuid: str) -> str:
    """Return the UUID of another VM whose import began under the source's name. Empty: there is none."""
    if name := source.reusable_name():
        for path in _path_of(uuid).parent.glob("*.json"):
            # A damaged record is reported when its own VM is imported.
            with contextlib.suppress(Refused):
                if path.stem != uuid and read(path.stem).reusable_name == name:
                    return path.stem
    return ""


@contextlib.contextmanager
def lock_record(uuid: str) -> Iterator[ImportRecord]:
    """Yield a record under an exclusive lock. Otherwise one command could turn autostart on while another finishes."""
    path = _path_of(uuid)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.with_suffix(".lock").open("w", encoding="utf-8") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise refuse_source("another command is importing it", "wait until that has ended") from None
        yield read(uuid)


def _path_of(uuid: str) -> Path:
    variables = environment()
    states = variables.get("XDG_STATE_HOME") or Path(variables.get("HOME") or Path.home(), ".local/state")
    return Path(states, "better-compute/imports", f"{uuid}.json")
