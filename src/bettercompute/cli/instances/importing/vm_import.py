"""The import of one VM: reserve its instance, copy its disks, and switch over.

Each step first fetches the import's state from the API. Only `--back` starts the source, because an
instance may be running even if the request to start it has got no answer.

The source is the original VM. A pass copies the changed blocks of its disks, and may be repeated while the VM runs.
The switch shuts the source down, makes the last pass and starts the instance. The way back is the rollback.
A `Review` checks the source and builds the API request. The `ImportRecord` is a local file that saves the progress, so
that a killed command can resume. The guest "answers" when it replies to a probe of its IP addresses.

A list is the CSV file of `--list`. Each of its rows is one VM, which messages name by its line number.

The record follows a switch with two flags. `is_switching` is set from just before the shutdown until the guest has
answered. `was_switched` is set once the source is off, and stays set after a rollback.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from bettercompute.api_access.patience import pauses
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.disk_copy import copy_disk, copy_uefi_variables
from bettercompute.cli.disk_sources import SourceDisk
from bettercompute.cli.exit_codes import exit_code_of
from bettercompute.cli.instances import system_notes, transfers, views
from bettercompute.cli.instances.changes import SETTLED, wait_for_each
from bettercompute.cli.instances.importing import (
    answers,
    cutover,
    downtime,
    hangups,
    only_copies,
    records,
    shared_disks,
    twins,
    unknown_addresses,
    way_back,
)
from bettercompute.cli.instances.importing.choices import ImportOptions, parse_source
from bettercompute.cli.instances.importing.outcomes import Outcome, Progress
from bettercompute.cli.instances.importing.records import ImportRecord
from bettercompute.cli.instances.importing.review import Review
from bettercompute.cli.instances.importing.source import Feature, Source, refuse_source
from bettercompute.cli.waiting import deadline, poll_until, retry
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.statuses import Code, Status, conflict
from bettercompute.system import system_world
from bettercompute.text.quantities import format_duration, format_size

__all__: list[str] = []

# How long to wait for the host to report the state of the disks to the API.
_HOST_REPORT_TIMEOUT_MS: Final = 120_000
# How long to retry the request that finishes the import. The source is off by then, and waiting for the API is quicker
# than running the command again, which would read all disks again.
_FINISH_MS: Final = 300_000

Instance = Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportSettings:
    """What all VMs of one command share."""

    client: ApiClient
    dry_run: bool = False
    finish: bool = False
    back: bool = False
    again: bool = False
    """Import a VM whose earlier instance was deleted after a switch.

    Or continue an import that may have begun with another VM of the same UUID, such as a restored backup: see `twins`.
    """
    wait_ms: int
    why: str = ""


class _AlreadyReported(Exception):
    """The step has failed, and the errors are already in `outcome`."""


class VmImport:
    """The steps of one VM's import. An expected error is recorded in `outcome`, and later steps then do nothing."""

    def __init__(self, choices: ImportOptions, settings: ImportSettings, *, line: int | None = None) -> None:
        self.outcome = Outcome(source=choices.source, line=line)
        self.exit_code = 0
        self.is_down = False
        """The source is off for the switch, and the instance's guest has not answered."""
        self._choices = choices
        self._settings = settings
        self._client = settings.client
        self._is_in_list = line is not None
        self._uuid = ""
        self._may_shut_down_late = False
        """The shutdown has timed out, but the guest may still complete it."""
        self._copy_bytes: dict[str, int] = {}
        """The estimated size of each disk's copy. Only the reservation needs these, so later reviews reuse them."""

    def reserve(self, taken: dict[str, str]) -> None:
        """Check the source, and reserve its instance.

        `taken` maps each UUID, name, MAC address, IP address and disk of a list's earlier rows to the line that has it.
        """
        with self._recording_errors():
            if self._settings.back:
                self._check_rollback()
                return
            review, instance = self._begin(taken)
            if not self._settings.dry_run:
                self._record_reservation(review, instance)
            elif not _is_complete(instance):
                self._predict_downtime(review)

    def carry_out(self) -> None:
        """Copy the disks, and with `--finish` switch over. With `--back`, undo that."""
        if self.outcome.errors or self._settings.dry_run:
            return
        with self._recording_errors(), records.lock_record(self._uuid) as record:
            if self._settings.back:
                self._roll_back(record)
                return
            # Review the source again, because the earlier rows of a list may have taken hours since `reserve`.
            # Nothing is `taken`, because `reserve` has already checked the list for duplicates.
            review, instance = self._begin({})
            if _is_complete(instance):
                self.outcome.note(f"it was already imported as {instance['name']}, so nothing is copied")
            else:
                review, instance = self._catch_up(review, instance, record)
            if self._settings.finish or _is_complete(instance):
                with hangups.defer_sighup(), self._recording_errors():
                    if not _is_complete(instance):
                        instance = self._switch_over(review, instance, record)
                    self._verify_start(review, instance, record)

    def notice_late_shutdown(self) -> None:
        """Count the VM as down if its guest has shut down after the timeout, so that `doctor` and `--back` know it."""
        if not self._may_shut_down_late:
            return
        with self._recording_errors():
            if parse_source(self._choices.source).is_off():
                self._may_shut_down_late = False
                self.is_down = True
                self.refuse("it has shut down after the timeout, and is down: repeat the command, or give --back")
                with records.lock_record(self._uuid) as record:
                    self._record_switch(record, is_under_way=True)

    def refuse(self, sentence: str) -> None:
        """Record an error, after which the later steps do nothing."""
        self.outcome.fail(sentence)
        self.exit_code = self.exit_code or output.EXIT_USAGE

    @contextlib.contextmanager
    def _recording_errors(self) -> Iterator[None]:
        try:
            yield
        except _AlreadyReported:
            return
        except (Refused, Unavailable) as error:
            self.exit_code = self.exit_code or exit_code_of(error)
            self.refuse(error.message)
        except BrokenPipeError:
            raise
        except OSError as error:
            self.refuse(": ".join(str(part) for part in (error.filename, error.strerror or error) if part))

    def _record_reservation(self, review: Review, instance: Instance) -> None:
        """Record at once whose instance it is, because a row of a list may wait hours for its first pass."""
        with records.lock_record(self._uuid) as record:
            is_recorded = record.instance_id == instance["instance_id"]
            # Leave the record of a finished import alone if it already names the instance, or if the source runs.
            # A source that runs beside its finished instance is refused later, by `_verify_start`.
            if _is_complete(instance) and (is_recorded or not review.source.is_off()):
                return
            _bind_record(record, review, instance)

    def _check_rollback(self) -> None:
        """Decide whether `--back` applies to this VM: set the result to `ready` or `unchanged`, or refuse."""
        source = parse_source(self._choices.source)
        self._uuid = source.describe(self._choices.disk_choice).hardware.uuid
        record = records.read(self._uuid)
        is_left_down = record.is_left_down(source)  # its switch is unfinished, or it shut down after the timeout
        instance = None
        if is_left_down or (record.instance_id and not self._is_in_list):
            instance = self._fetch_own_instance(record)
        if not (is_left_down or record.was_switched):
            self._report_missing_switch(source, record)
        # In a list, roll back only the VMs whose switch is unfinished. A VM that was switched successfully has
        # written data since, which a rollback would lose.
        self.outcome.result = "unchanged" if self._is_in_list and not is_left_down else "ready"
        if instance is not None:
            self._leave_alone_if_in_service(record, instance)

    def _report_missing_switch(self, source: Source, record: ImportRecord) -> None:
        """Refuse a single VM. A list may have VMs that still wait for their switch, so warn of those that are off."""
        problem, fix = "no switch of it is recorded", "run this as the user and on the host that ran --finish"
        if not self._is_in_list:
            if record.instance_id:
                fix = f"to give up its copy, run `better-compute instances delete {record.instance_id}`, or else {fix}"
            raise refuse_source(problem, fix)
        if source.is_off():
            self.outcome.warn(f"it is off, and {problem}: if it was switched over, {fix}")

    def _leave_alone_if_in_service(self, record: ImportRecord, instance: Instance) -> bool:
        """Keep a list from rolling back a VM that may have been in service. Return whether it is left alone."""
        if not self._is_in_list:
            return False
        why = way_back.why_may_be_in_service(self._client, record, instance, probe=not self._choices.no_check)
        if why:
            self.outcome.result = "unchanged"
            has_data = instance["state"] not in {"importing", "deleting", "deleted"}
            purpose = "to delete it with all that it has written" if has_data else "to start the old VM"
            self.outcome.warn(
                f"{instance['name']} is left alone, because {why}: {purpose}, give --back for this VM alone"
            )
        return bool(why)

    def _fetch_own_instance(self, record: ImportRecord) -> Instance:
        """Return the instance that a rollback would delete, or refuse if it is that of another VM."""
        source = parse_source(self._choices.source)
        instance: Instance = self._client.get(path_of("instances", record.instance_id))
        twins.check_may_roll_back(source, source.describe(self._choices.disk_choice), record, instance)
        return instance

    def _roll_back(self, record: ImportRecord) -> None:
        if self.outcome.result == "unchanged":
            return
        source = parse_source(self._choices.source)
        with hangups.defer_sighup(), self._recording_errors():
            # Check again, because the record was not locked during the prompt, and a guest may have come up since.
            instance = self._fetch_own_instance(record)
            if self._leave_alone_if_in_service(record, instance):
                return
            vm = source.describe(self._choices.disk_choice)
            way_back.check_no_successor(self._client, vm, record, instance)
            if instance["state"] == "deleted" and record.is_rolled_back():
                # Its lock, autostart and power state have been the operator's again since then.
                self.outcome.result = "unchanged"
                self.outcome.note(
                    f"nothing is changed, as it was already rolled back: {way_back.describe_state(source)}"
                )
                self._warn_of_freed_addresses(record, instance)
                return
            has_disks = instance["state"] not in {"deleting", "deleted"}
            if has_disks:
                review = Review(source, vm, self._choices, record.backing_files)
                only_copies.check_source_has_all_disks(review, instance, record.disk_fingerprints)
            self.outcome.way_back = way_back.list_rollback_commands(source, record)
            way_back.roll_back_import(self._client, source, record, wait_ms=self._settings.wait_ms)
            self.outcome.result, self.outcome.way_back = "returned", ()
            self.outcome.note(f"its instance is deleted, and {way_back.describe_state(source)}")
            if has_disks and instance["state"] != "importing":
                self.outcome.note(way_back.describe_deleted_disks(instance))
            self._warn_of_freed_addresses(record, instance)

    def _warn_of_freed_addresses(self, record: ImportRecord, instance: Instance) -> None:
        for warning in way_back.floating_address_warnings(instance):
            self.outcome.warn(warning)
        for warning in way_back.unreserved_address_warnings(self._client, record, instance):
            self.outcome.warn(warning)

    def _begin(self, taken: dict[str, str]) -> tuple[Review, Instance]:
        """Review the source, and reserve or fetch its instance. Report all refusals together before failing."""
        choices, settings = self._choices, self._settings
        source = parse_source(choices.source)
        vm = source.describe(choices.disk_choice)
        self._uuid = vm.hardware.uuid
        record = records.read(self._uuid)
        self.is_down = (record.is_switching or record.shutdown_timed_out) and source.is_off()
        review = Review(source, vm, choices, record.backing_files, copy_bytes=self._copy_bytes)
        if Feature.ADDRESSES in choices.drop:
            review.network_ranges = [text for found in self._client.pages("/v1/networks") for text in found["ranges"]]
        request = review.examine()
        review.examine_sharing(shared_disks.claim_in_list(vm.hardware.disks, taken, line=f"line {self.outcome.line}"))
        if not record.instance_id:
            self._report_reused_name(review)
        self._claim_unique_values(review, request or {}, taken)
        if settings.finish or settings.dry_run:
            review.examine_shutdown(record, is_due=settings.finish)
        instance = None
        try:
            if request is not None:
                instance = self._reserve_or_fetch(review, request, record)
        finally:
            # Report the findings even if the API has refused. They no longer matter once the import is complete.
            if instance is None or not _is_complete(instance):
                for warning in review.warnings:
                    self.outcome.warn(warning)
                for refusal in review.refusals:
                    self.refuse(refusal)
        if instance is None or self.outcome.errors:
            raise _AlreadyReported
        self._warn_of_differences(review, instance, record)
        self.outcome.instance = instance
        self.outcome.disk_bytes, self.outcome.has_cloud_init_drive = review.disk_bytes, review.has_seed
        self.outcome.hardware_changes = review.hardware_changes()
        if _is_complete(instance):
            self.outcome.result = "finished"
        else:
            self.outcome.result = "ready" if settings.dry_run else "reserved"
        return review, instance

    def _claim_unique_values(self, review: Review, request: Mapping[str, Any], taken: dict[str, str]) -> None:
        """Add this VM's UUID, name and addresses to `taken`, and refuse those that an earlier row of the list has."""
        for unique in _unique_values(request):
            if unique in taken:
                review.refusals.append(f"{taken[unique]} has the same {unique}: each VM needs its own")
            taken.setdefault(unique, f"line {self.outcome.line}")

    def _report_reused_name(self, review: Review) -> None:
        """Keep a list's row, with its owner, from applying to a new VM that has got the name of a destroyed one."""
        if other_uuid := records.find_namesake(review.source, uuid=self._uuid):
            problem = f"in an earlier import this was another VM, with the UUID {other_uuid}"
            if not self._is_in_list:
                review.warnings.append(f"{problem}: check that the options are meant for this one")
            else:
                review.refusals.append(f"{problem}: take it out of the list, or begin its import by itself")

    def _post_import(self, request: dict[str, Any]) -> Instance:
        try:
            instance: Instance = self._client.post("/v1/imports", request)
        except Refused as refused:
            # An older control plane lacks this field, which only chooses a default.
            if "source_freezes is not a field" not in refused.message:
                raise
            del request["source_freezes"]
            instance = self._client.post("/v1/imports", request)
        return instance

    def _reserve_or_fetch(self, review: Review, request: Mapping[str, Any], record: ImportRecord) -> Instance:
        """Reserve or fetch the instance. If the review has any refusal, the request is only a dry run."""

        def post(*, dry_run: bool) -> Instance:
            return self._post_import({**request, "dry_run": dry_run})

        # Begin with a dry run, because a real request changes an existing instance, such as its cloud-init drive.
        preview = post(dry_run=True)
        if preview["existed"]:
            twins.check_may_continue(review.source, record, preview, again=self._settings.again)
        elif record.was_switched and not self._settings.again:
            review.refusals.append(
                "it was switched over before, and that instance was deleted, so it is left alone: take it out of any "
                "list, or import it by itself with --again"
            )
        if problem := unknown_addresses.finish_obstacle(review, record, preview):
            if self._settings.finish:
                review.refusals.append(problem)
            else:
                review.warnings.append(f"--finish would be refused, because {problem}")
        return preview if self._settings.dry_run or review.refusals else post(dry_run=False)

    def _warn_of_differences(self, review: Review, instance: Instance, record: ImportRecord) -> None:
        """Warn where the instance falls short of the source."""
        vm, warn = review.vm, self.outcome.warn
        if _is_complete(instance):
            if instance["mac_address"] != vm.hardware.mac_address:
                problem = f"instance {instance['name']} was imported from a VM with this UUID and another MAC address"
                raise conflict(Code.IN_USE, problem, "give this VM a UUID of its own")
            for warning in instance.get("warnings", ()):
                warn(warning)
            return
        if instance["owner"] and (warning := transfers.missing_account_warning(self._client, instance["owner"])):
            warn(f"{warning}; if the name is mistyped, correct it, and delete any instance that it has reserved")
        for warning in (*instance.get("warnings", ()), *system_notes.unbilled_licences(self._client, instance)):
            warn(warning)
        if instance["vcpus"] < vm.vcpus or instance["memory_bytes"] < vm.memory_bytes:
            had = f"{output.pluralize(vm.vcpus, 'vCPU')} and {format_size(vm.memory_bytes)} of memory"
            warn(f"it has {had}, and the instance gets {instance['vcpus']} and {format_size(instance['memory_bytes'])}")
        if not unknown_addresses.is_address_known(review, record, instance):
            gets = " and ".join(instance["addresses"])
            warn(f"its IP address is not known, so it gets {gets}: unless the guest uses DHCP, give --address")
        # Hosts answer for any IPv4 gateway and for fe80::1. Any other IPv6 gateway must be configured in the network.
        if vm.ipv6_gateway not in ("", "fe80::1"):
            network = self._client.get(path_of("networks", instance["network"]))
            if vm.ipv6_gateway not in {gateway.partition("/")[0] for gateway in network["old_gateways"]}:
                warn(
                    f"it will not reach {vm.ipv6_gateway}: make that an --old-gateway of the network {network['name']}"
                )

    def _catch_up(self, review: Review, instance: Instance, record: ImportRecord) -> tuple[Review, Instance]:
        """Copy the disks while the source runs. Return the source's review and its instance after that pass."""
        _bind_record(record, review, instance)
        # If the source is already off, `--finish` needs only the last pass, which `_switch_over` makes.
        if self._settings.finish and review.source.is_off():
            return review, instance
        began_s = time.monotonic()
        with contextlib.ExitStack() as stack:
            read_bytes = self._copy_pass(review, _open_disks(review, stack), instance, last=False)
        if not self._settings.finish:
            self.outcome.result = "copied"
            if downtime.is_like_last_pass(read_bytes=read_bytes, sent_bytes=self.outcome.sent_bytes):
                self._note_downtime(read_bytes, duration_ms=round(1000 * (time.monotonic() - began_s)))
            return review, instance
        self._wait_for(instance, _has_created_disks)
        record.unused_addresses = self._probe_unused_addresses(instance)
        # Review the source again, because it may have changed during the pass.
        return self._begin({})

    def _probe_unused_addresses(self, instance: Instance) -> list[str]:
        """Return the IP addresses at which the running source does not answer. The new guest need not answer there."""
        found = {} if self._choices.no_check else answers.probe_addresses(self._client, instance)
        # If no address answers, the source may just be on another network segment, so none counts as unused.
        return answers.list_unreachable_addresses(found) if any(found.values()) else []

    def _predict_downtime(self, review: Review) -> None:
        try:
            with contextlib.ExitStack() as stack:
                passes = [asyncio.run(downtime.predict(disk)) for disk in _open_disks(review, stack).values()]
        except OSError as error:  # a running guest's writes can make a read fail; the real copy retries it
            self.outcome.warn(f"its downtime cannot be predicted: {error.strerror or error}")
            return
        self._note_downtime(
            sum(last_pass.read_bytes for last_pass in passes),
            duration_ms=sum(last_pass.duration_ms for last_pass in passes),
        )

    def _note_downtime(self, read_bytes: int, *, duration_ms: int) -> None:
        self.outcome.predicted_downtime_ms = duration_ms
        about = format_duration(1000 * max(1, math.ceil(duration_ms / 1000)))
        size = format_size(read_bytes)
        self.outcome.note(f"predicted downtime: about {about} to read {size}, plus its shutdown and boot")

    def _wait_for(self, instance: Instance, is_reported: Callable[[Instance], bool]) -> Instance:
        """Wait until the API shows the instance in a state that satisfies `is_reported`.

        The host's report to the API may arrive later than its replies on the connection that copies the disks.
        """
        path = path_of("instances", instance["instance_id"])

        def fetch() -> Instance:
            found: Instance = self._client.get(path)
            return found

        instance = poll_until(fetch, is_reported, until_s=deadline(_HOST_REPORT_TIMEOUT_MS))
        if not is_reported(instance):
            why = (
                "it is offline" if instance["host_away_since"] else views.describe_reason(instance) or instance["state"]
            )
            raise Unavailable(f"the host {instance['node_id']} has not confirmed the disks ({why}): try again later")
        return instance

    def _copy_pass(self, review: Review, disks: Mapping[str, SourceDisk], instance: Instance, *, last: bool) -> int:
        """Copy the UEFI variables and the disks, and return the number of bytes read."""
        read_bytes = 0
        variables, _why_unusable = review.uefi_variables()
        if variables:
            asyncio.run(copy_uefi_variables(self._client, instance["instance_id"], variables, why=self._settings.why))
        # The empty id stands for the boot disk.
        volume_ids = ["", *(volume["volume_id"] for volume in instance["volumes"])]
        for (key, disk), volume_id in zip(disks.items(), volume_ids, strict=True):
            progress = Progress(f"{self.outcome.source}: {key}")
            copying = copy_disk(
                self._client,
                instance["instance_id"],
                disk,
                volume_id=volume_id,
                last=last,
                why=self._settings.why,
                progress=progress.show,
            )
            try:
                state = asyncio.run(copying)
            finally:
                progress.clear()
            self.outcome.sent_bytes += state.sent_bytes
            self.outcome.note(f"{key}: sent {format_size(state.sent_bytes)} of {format_size(state.size_bytes)}")
            read_bytes += state.read_bytes
        return read_bytes

    def _switch_over(self, review: Review, instance: Instance, record: ImportRecord) -> Instance:
        """Shut the source down, lock it, make the last pass, and have the API finish the import."""
        source = review.source
        if not source.is_off():
            self.outcome.note("shutting it down")
        # `record.keep_stopped` is only the user's option. `stays_stopped` is the decision, which also has a default.
        record.stays_stopped = review.stays_stopped(record)
        record.came_protected = instance["protected"]  # a rollback lifts this protection, but none that is added later
        record.switch_began_at_ms = system_world().clock.now_ms()
        record.disk_fingerprints = {}
        record.kept_addresses = [] if record.has_new_addresses else way_back.list_addresses(instance)
        self._record_switch(record, is_under_way=True)
        try:
            cutover.shut_down(source, record, timeout_ms=self._choices.shutdown_ms)
        except Refused, Unavailable:
            self._may_shut_down_late = record.shutdown_timed_out
            with contextlib.suppress(Refused, Unavailable):
                # The shutdown has failed, so the switch is called off, unless the source is off after all.
                self._record_switch(record, is_under_way=source.is_off())
            raise
        self.is_down = True
        self._record_rollback_commands(review, instance, record)
        with self._warning_on_error("the switch is not complete, and the same command goes on from here"):
            cutover.lock(source, record)
            if source.describe(self._choices.disk_choice).hardware != review.vm.hardware:
                raise conflict(Code.CHANGED_MEANWHILE, "its hardware has changed during the shutdown", "undo that")
            with contextlib.ExitStack() as stack:
                disks = _open_disks(review, stack)
                with cutover.check_source_stays_off(source, [disk.name for disk in disks.values()]):
                    record.disk_fingerprints = only_copies.take_fingerprints(list(disks.values()), instance)
                    record.save()
                    self._copy_pass(review, disks, instance, last=True)
                    self._wait_for(instance, _has_created_disks)
                    if review.disk_users:
                        shared_disks.check_no_writer(source, review.vm.hardware.disks)
        with self._warning_on_error("the instance may be running: do not start the source, and repeat the command"):
            instance = self._finish(instance["instance_id"], is_off=source.is_off, start=not record.stays_stopped)
            return instance if _is_complete(instance) else self._wait_for(instance, _is_complete)

    def _record_switch(self, record: ImportRecord, *, is_under_way: bool) -> None:
        """Record whether a switch is under way, both locally and in the control plane.

        So `better-compute doctor` can report a VM that is down even if this command is killed.
        """
        try:
            self._client.post(path_of("imports", record.instance_id, "switch"), {"under_way": is_under_way})
        except Refused as refusal:
            if refusal.status != Status.NOT_FOUND:  # a control plane of version 0.4.0 lacks the route
                raise
            self._client.get(path_of("instances", record.instance_id))  # refuses if it is the instance that is missing
            if record.stays_stopped:
                raise refuse_source(
                    "this control plane starts every import", "upgrade it, or give --no-keep-stopped"
                ) from None
        record.is_switching = is_under_way
        record.save()

    def _finish(self, instance_id: str, *, is_off: Callable[[], bool], start: bool) -> Instance:
        def request() -> Instance:
            # Check before every attempt: the API may have been down for minutes, and somebody may have started the
            # source meanwhile. That is also why the client's own retries are off.
            if not is_off():
                raise conflict(Code.CHANGED_MEANWHILE, "it was started again", "shut it down")
            finished: Instance = self._client.post(
                path_of("imports", instance_id, "finish"), {"start": start}, retry_s=0
            )
            return finished

        return retry(request, pauses(until_s=deadline(_FINISH_MS)))

    @contextlib.contextmanager
    def _warning_on_error(self, consequence: str) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.outcome.warn(consequence)
            raise

    def _record_rollback_commands(self, review: Review, instance: Instance, record: ImportRecord) -> None:
        record.instance_id, record.was_switched = instance["instance_id"], True
        record.save()
        # Protection does not prevent deleting an instance that is still importing.
        is_protected = record.came_protected and instance["state"] != "importing"
        self.outcome.way_back = way_back.list_rollback_commands(review.source, record, is_protected=is_protected)

    def _verify_start(self, review: Review, instance: Instance, record: ImportRecord) -> None:
        """Wait for the instance to start and for its guest to answer, and then record the switch as finished."""
        name = instance["name"]
        # Read `is_switching` before it is set below: only a switch that was really recorded demands a running guest.
        awaits_guest = record.is_switching and not record.stays_stopped and not self._choices.no_check
        # Unless it is starting or awaited, the instance may be stopped: a finished import can be repeated at any time.
        must_run = instance["state"] == "starting" or awaits_guest
        if not review.source.is_off():
            problem = f"it is running, although it was imported as {name}, which is {instance['state']}"
            raise conflict(Code.WRONG_STATE, problem, "shut one of them down; to import it again, delete the instance")
        # If no switch is recorded, the guest may never have answered, so treat the switch as unfinished.
        # The command that made it has locked the source.
        if not record.was_switched:
            record.is_switching = record.is_locked = True
        self._record_rollback_commands(review, instance, record)
        [instance] = wait_for_each(self._client, [dict(instance)], wait_ms=self._settings.wait_ms)
        self.outcome.instance = instance
        acceptable_states = ("running",) if must_run else SETTLED
        if instance["state"] not in acceptable_states:
            self.exit_code = output.EXIT_FAILED
            state = ": ".join(filter(None, (instance["state"], views.describe_reason(instance))))
            self.refuse(
                f"the disks are complete, but {name} is {state}; `better-compute instances show {name}` has more"
            )
            return
        if record.is_switching:
            if instance["state"] == "running" and not self._choices.no_check:
                self._verify_reachable(instance, record)
            self._record_switch(record, is_under_way=False)
        self.is_down, self.outcome.result = False, "finished"
        if must_run and record.shutdown_at_ms is not None:
            self.outcome.downtime_ms = system_world().clock.now_ms() - record.shutdown_at_ms
        record.shutdown_at_ms, record.shutdown_timed_out = None, False
        record.save()

    def _verify_reachable(self, instance: Instance, record: ImportRecord) -> None:
        name, wait_ms = instance["name"], self._settings.wait_ms
        # Maps each address that need not answer to the end of its warning.
        excused = dict.fromkeys(record.unused_addresses, "and the source did not either")
        if record.has_new_addresses:
            without_dhcp = (address for address in instance["addresses"] if ":" in address or not instance["dhcp"])
            excused = dict.fromkeys(without_dhcp, "which is new: set it in the guest")
        self.outcome.note(f"waiting up to {format_duration(wait_ms)} for the guest to answer")
        found = answers.wait_for_addresses(self._client, instance, excused=excused, wait_ms=wait_ms)
        self.outcome.answers = found
        if not found:
            self.outcome.note(f"{instance['node_id']} is simulated or has an older bcd, so the guest was not asked")
        silent = answers.list_unreachable_addresses(found)
        if unexcused := [address for address in silent if address not in excused]:
            self.exit_code = output.EXIT_FAILED
            raise refuse_source(
                f"{name} runs, but has not answered at {' and '.join(unexcused)} within {format_duration(wait_ms)}",
                f"see `better-compute instances console {name}`, and repeat the command; --back in place of --finish "
                "returns to the source, and --no-check accepts it as it is",
            )
        for address in silent:
            self.outcome.warn(f"it does not answer at {address}, {excused[address]}")


def _bind_record(record: ImportRecord, review: Review, instance: Instance) -> None:
    """Save the record for this instance. It may be left from an earlier import of the source into another instance."""
    source = review.source
    record.assign_to(source)
    is_new_instance = record.instance_id != instance["instance_id"]
    if is_new_instance and (record.is_rolled_back() or not source.is_off()):
        # An earlier import, if there was one, is undone: either `--back` has run, or somebody has started the source
        # by hand. The autostart has been the operator's since then, so forget what that import knew of it.
        record.had_autostart = record.ran_without_autostart = False
    if not source.is_off():
        # A billing system suspends a VM by turning its autostart off (`is_held_off`), and the instance of such a VM
        # stays stopped by default. Remember if this VM runs with that setting, because then it is not suspended.
        record.ran_without_autostart = review.vm.is_held_off
        record.shutdown_timed_out = False
    if is_new_instance:
        record.is_switching = record.was_switched = False
        record.switch_began_at_ms, record.kept_addresses, record.disk_fingerprints = None, [], {}
        record.keep_stopped = None  # or the next line would inherit the option from the earlier import
    record.keep_stopped = review.keep_stopped_option(record)  # as given now, or else as the record has it
    unknown_addresses.record_origin(record, review, instance, is_new_instance=is_new_instance)
    record.instance_id = instance["instance_id"]
    for drive in review.vm.hardware.disks:
        record.backing_files |= drive.other_files
    record.save()


def _has_created_disks(instance: Instance) -> bool:
    return bool(instance["imported"]["ready"] or instance["imported"]["finished"])


def _is_complete(instance: Instance) -> bool:
    """Return whether the import is complete.

    If it was marked finished without a last pass, the host reports `import-incomplete` and still accepts writes.
    """
    return bool(instance["imported"]["finished"] and instance["reason"] != "import-incomplete")


def _open_disks(review: Review, stack: contextlib.ExitStack) -> dict[str, SourceDisk]:
    return {drive.key: stack.enter_context(review.opened(drive)) for drive in review.vm.hardware.disks}


def _unique_values(request: Mapping[str, Any]) -> Iterator[str]:
    """Yield the values that must be unique in a list.

    The API cannot check this: it treats a repeated UUID as the same VM, and in a dry run it does not see other rows.
    """
    if request:
        yield f"UUID {request['source_uuid']}"
        yield f"MAC address {request['mac_address']}"
        yield f"name {request['name']}" + (f" for {request['owner']}" if "owner" in request else "")
        yield from (f"IP address {address}" for address in dict.fromkeys(request["addresses"]))
