"""The desired state of this node: accepting and storing each generation (version), and reconciling its sections.

`delivery.desired_state` decides whether a generation is accepted. A generation is stored in the journal before it has
any effect, and is enforced offline and after a restart. Once every section has converged, the generation's number is
stored in identity.json and then reported. Sections are reconciled in a thread, because the kernel may be slow. See
docs/internals/fleet-design.md, "Specs".

A *section* is a top-level field of the spec, such as `host`. A *unit* is a part of a section that can fail by itself,
such as `host.telemetry`. The *floor* is the generation in identity.json, below which specs are refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import structlog
from google.protobuf.message import DecodeError

from bettercompute.daemon.journal.records import SPEC_DOCUMENT, SPEC_SIGNED_DOCUMENT, PutDocument, Write
from bettercompute.daemon.sections import SectionFailed, SectionPending, SpecSection
from bettercompute.delivery.desired_state import ASK_FOR_FULL, HeldSpec, SpecVerdict, recipient_mismatch, spec_verdict
from bettercompute.delivery.spec_generations import SECTIONS, merge, spec_sha256
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.pki.intent import check_desired_state
from bettercompute.pki.trust import CommandRoot
from bettercompute.protocol import messages
from bettercompute.protocol.frames import unknown_field_numbers
from bettercompute.protocol.limits import MAX_SENTENCE_CHARS
from bettercompute.session.node.inputs import SpecHeld

# How often the sections are reconciled without a new generation, because the host may have been changed by hand. If
# nothing has changed, a reconciliation only reads a few files.
RECONCILE_S: Final = 60.0
_FIRST_KEYS_WAIT_S = 2.0  # see `_only_brings_first_keys`

log = structlog.get_logger("bcd.desired")


@dataclass(frozen=True, slots=True, kw_only=True)
class SpecOwner:
    """The node that a spec must be for, and the highest generation that was ever applied here."""

    node_id: str
    trust_domain: str
    floor_generation: int


class DesiredState:
    """The stored desired state. `sections` maps the name of a section to its reconciler."""

    def __init__(
        self,
        owner: SpecOwner,
        *,
        kept: bytes,
        signed_sha256: bytes = b"",
        write: Callable[..., Awaitable[None]],
        raise_floor: Callable[[int], Awaitable[object]],
        sections: Mapping[str, SpecSection],
    ) -> None:
        """`kept` is the serialized spec from the journal, `signed_sha256` the hash of the last signed one.

        `write` stores all its arguments in one transaction of the journal. `raise_floor` stores the number of an
        applied generation in identity.json; older generations are refused from then on.
        """
        self.states: list[messages.SectionState] = []
        """The state of each section of the stored generation; empty before the first reconciliation."""
        self.refused: tuple[SpecVerdict, int] | None = None
        """The verdict on the last refused generation, and its number."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when a reconciliation has changed the state of a section."""
        self.on_taken: Callable[[], None] = lambda: None
        """Called when a new generation is stored, even while a slow section delays its reconciliation."""
        self.on_reconcile: Callable[[messages.DesiredStateBody], None] = lambda _: None
        """Called on the event loop before each reconciliation."""
        self.stored_with: Callable[[messages.NodeSpec], Sequence[Write]] = lambda _: ()
        """Returns what must be stored in the same transaction as a new generation."""
        self.applied_generation = owner.floor_generation
        """The highest generation whose sections all converged. It never decreases, even if the journal is lost."""
        self._owner = owner
        self._write = write
        self._store_applied_generation = raise_floor
        self._sections = dict(sections)
        self._body = messages.DesiredStateBody.FromString(kept)
        self.signed = hashlib.sha256(kept).digest() == signed_sha256
        """Whether the control plane has signed all of the stored spec. A spec may predate the start of signing."""
        self._due = asyncio.Event()
        recipient = {"node_id": self._body.node_id, "trust_domain": self._body.trust_domain}
        if recipient_mismatch(owner.node_id, owner.trust_domain, **recipient) is not None:
            # The stored spec is for the identity that this machine had before it joined again.
            self._body = messages.DesiredStateBody()
        if 0 < self._body.generation < owner.floor_generation:
            # The journal is outdated: identity.json shows that a newer generation was applied.
            self.refused = (SpecVerdict.GENERATION_BEHIND, self._body.generation)
            self._body = messages.DesiredStateBody()
        if self._body.generation:
            self._due.set()

    @property
    def held(self) -> SpecHeld:
        """The generations and the hash that Hello and heartbeats contain."""
        return SpecHeld(
            observed_generation=self._body.generation,
            applied_generation=self.applied_generation,
            spec_sha256=self._body.spec_sha256,
        )

    @property
    def instances(self) -> messages.InstancesSection:
        """The instances that the newest spec has on this node, if the spec is signed."""
        return self._body.full.instances if self.signed else messages.InstancesSection()

    @property
    def has_instances(self) -> bool:
        """Whether the newest spec is signed and has the section `instances`, which means an enabled VM host."""
        return self.signed and self._body.full.HasField("instances")

    @property
    def devices(self) -> messages.DevicesSection:
        """The GPU assignments that the newest spec has on this node, if the spec is signed."""
        return self._body.full.devices if self.signed else messages.DevicesSection()

    @property
    def site(self) -> messages.site.SiteSpec:
        """The boot entries that the newest spec has for this site agent, if the spec is signed."""
        section = messages.site.SiteSpec()
        if self.signed:
            self._body.full.site.Unpack(section)
        return section

    @property
    def joins_cluster(self) -> bool:
        """Whether the newest spec has `host.k8s_join`."""
        return self._body.full.host.HasField("k8s_join")

    def add_section(self, name: str, section: SpecSection) -> None:
        """Add the reconciler of an optional part. Until then its section is reported as unsupported."""
        self._sections[name] = section

    def forget_refusal(self) -> None:
        """Clear the last refusal, because the node has connected to another gateway or got another generation."""
        self.refused = None

    async def take(
        self, desired: messages.DesiredState, *, roots: Sequence[CommandRoot] = (), now_ms: int = 0
    ) -> messages.SpecRequest | None:
        """Verify a desired state and store it; `run` reconciles it. Return a request to the gateway if one is needed.

        If `roots` is given, the signature must chain to a root that is valid at `now_ms`.
        """
        try:
            body = messages.DesiredStateBody.FromString(desired.body)
        except DecodeError:
            self._refuse(SpecVerdict.UNREADABLE, 0)
            return None
        try:
            check_desired_state(desired, body, roots=roots, now_ms=now_ms)
        except Refused as refusal:
            log.warning("the signature of a desired state is not valid", why=refusal.message)
            self._refuse(SpecVerdict.BAD_SIGNATURE, body.generation)
            return None
        verdict = self._evaluate(body)
        # A signed patch covers the whole spec only if it has the hash of the result, or its base was signed too.
        covers_whole_spec = body.HasField("full") or bool(body.spec_sha256) or self.signed
        signed = bool(roots) and covers_whole_spec  # without roots, no signature was checked
        if verdict is SpecVerdict.TAKE and body.HasField("patch"):
            body, verdict = self._apply_patch(body)
        if verdict is SpecVerdict.TAKE:
            await self._store_spec(body, signed=signed)
            self._body, self.signed, self.refused = body, signed, None
            self._due.set()
            self.on_taken()
            log.info("desired state accepted", generation=body.generation)
        elif verdict is SpecVerdict.HELD:
            self._due.set()  # a duplicate: retry, in case this generation has not converged
        else:
            self._refuse(verdict, body.generation)
        if verdict in ASK_FOR_FULL:  # such as a patch that does not fit the stored spec
            return messages.SpecRequest(held_generation=self._body.generation, reason=verdict.value)
        return None

    async def _store_spec(self, body: messages.DesiredStateBody, *, signed: bool) -> None:
        """Write a generation to the journal and wait for that, but only briefly if it just brings the first keys."""
        document = body.SerializeToString()
        signed_hash_write = [PutDocument(SPEC_SIGNED_DOCUMENT, hashlib.sha256(document).digest())] if signed else []
        timeout_s = _FIRST_KEYS_WAIT_S if self._only_brings_first_keys(body) else None
        with contextlib.suppress(TimeoutError):  # the journal keeps the writes, and retries them
            async with asyncio.timeout(timeout_s):
                await self._write(
                    *signed_hash_write, *self.stored_with(body.full), PutDocument(SPEC_DOCUMENT, document)
                )

    def _only_brings_first_keys(self, body: messages.DesiredStateBody) -> bool:
        """Return whether a spec's only change is to add the node's first keys for tunnel tickets.

        Such a spec must take effect even on a read-only disk. If a crash loses it, the node merely refuses tunnels
        again.
        """
        current_with_new_access = messages.NodeSpec()
        current_with_new_access.CopyFrom(self._body.full)
        current_with_new_access.access.CopyFrom(body.full.access)
        return (
            bool(body.full.access.ticket_jwks)
            and not self._body.full.access.ticket_jwks
            and current_with_new_access == body.full
        )

    def reconcile_soon(self) -> None:
        """End the wait for the next reconciliation."""
        self._due.set()

    async def run(self) -> None:
        """Reconcile the sections at each new generation and once a minute, until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RECONCILE_S):
                    await self._due.wait()
            self._due.clear()
            if await self.reconcile():
                self.on_change()

    async def reconcile(self) -> bool:
        """Reconcile every section once. Return whether any state has changed."""
        body = self._body
        if not body.generation:
            return False
        self.on_reconcile(body)
        states = await asyncio.to_thread(self._reconcile_sections, body)
        # Keep the result even if a newer generation has arrived meanwhile. Otherwise a host whose spec changes often
        # would never report an applied generation.
        changed = states != self.states
        stuck_before = _unconverged_reasons(self.states)
        self.states = states
        converged = all(state.convergence == messages.SECTION_CONVERGENCE_CONVERGED for state in states)
        if converged and body.generation > self.applied_generation:
            try:
                await self._store_applied_generation(body.generation)
            except (BetterComputeError, OSError) as error:
                # It is not stored, so it is not reported. The next reconciliation tries again.
                log.warning("the applied generation could not be stored", generation=body.generation, error=str(error))
                return changed
            self.applied_generation = body.generation
            log.info("desired state applied", generation=body.generation)
            return True
        if (stuck := _unconverged_reasons(states)) and stuck != stuck_before:
            log.warning("desired state does not converge", generation=body.generation, sections=stuck)
        return changed

    def _evaluate(self, body: messages.DesiredStateBody) -> SpecVerdict:
        return spec_verdict(
            HeldSpec(
                node_id=self._owner.node_id,
                trust_domain=self._owner.trust_domain,
                observed_generation=self._body.generation,
                applied_generation=self.applied_generation,
                floor_generation=self._owner.floor_generation,
                holds_spec=self._body.generation > 0,
            ),
            node_id=body.node_id,
            trust_domain=body.trust_domain,
            generation=body.generation,
            full=body.WhichOneof("content") == "full",
            patch_base_generation=body.patch.base_generation if body.HasField("patch") else None,
        )

    def _apply_patch(self, body: messages.DesiredStateBody) -> tuple[messages.DesiredStateBody, SpecVerdict]:
        """Apply a patch. The result must have the hash that the sender computed."""
        patched = messages.DesiredStateBody()
        patched.CopyFrom(body)
        patched.full.CopyFrom(merge(self._body.full, body.patch))  # this clears `patch`, which is in the same oneof
        if body.spec_sha256 and spec_sha256(patched.full) != body.spec_sha256:
            return body, SpecVerdict.HASH_MISMATCH
        return patched, SpecVerdict.TAKE

    def _refuse(self, verdict: SpecVerdict, generation: int) -> None:
        self.refused = (verdict, generation)
        log.warning("a desired state was rejected", generation=generation, reason=verdict.value)

    def _reconcile_sections(self, body: messages.DesiredStateBody) -> list[messages.SectionState]:
        spec = body.full
        states = []
        for name in SECTIONS:
            present = spec.HasField(name)  # type: ignore[arg-type]  # one of its own fields
            number = messages.NodeSpec.DESCRIPTOR.fields_by_name[name].number
            section = self._sections.get(name)
            if section is None:
                if present:
                    states.append(_unsupported(name, number))
                continue
            # An absent section is reconciled too, which restores the host's own settings. Its state is not reported.
            state = _converge_section(section, spec, name=name, number=number)
            if present:
                states.append(state)
        states += [_unsupported("", number) for number in unknown_field_numbers(spec)]
        for state in states:
            state.generation = body.generation
        return states


def _unconverged_reasons(states: Sequence[messages.SectionState]) -> dict[str, str]:
    """Return why each section has not converged, by its name, or by its field number if this bcd does not know it."""
    return {state.section or str(state.field_number): state.reason for state in states if state.reason}


def _converge_section(
    section: SpecSection, spec: messages.NodeSpec, *, name: str, number: int
) -> messages.SectionState:
    state = messages.SectionState(section=name, field_number=number)
    try:
        state.message = section.converge(spec)[:MAX_SENTENCE_CHARS]
    except SectionFailed as problem:
        whole = _state_of(problem)
        state.convergence, state.reason, state.message = whole.convergence, whole.reason, whole.message
        state.units.extend(map(_state_of, problem.causes))
    except Exception as error:
        # A section that hits a bug is reported as failed. The rest of the node keeps running.
        log.exception("a section failed", section=name)
        state.convergence = messages.SECTION_CONVERGENCE_FAILED
        state.reason, state.message = "section-fault", repr(error)[:MAX_SENTENCE_CHARS]
    else:
        state.convergence = messages.SECTION_CONVERGENCE_CONVERGED
    return state


def _state_of(problem: SectionFailed) -> messages.UnitState:
    pending = isinstance(problem, SectionPending)
    return messages.UnitState(
        unit=problem.unit,
        convergence=messages.SECTION_CONVERGENCE_CONVERGING if pending else messages.SECTION_CONVERGENCE_FAILED,
        reason=problem.reason,
        message=problem.message[:MAX_SENTENCE_CHARS],
    )


def _unsupported(name: str, number: int) -> messages.SectionState:
    return messages.SectionState(
        section=name,
        field_number=number,
        convergence=messages.SECTION_CONVERGENCE_UNSUPPORTED,
        reason=str(number),
        message=f"this bcd does not support section {name or number}: upgrade it",
    )
