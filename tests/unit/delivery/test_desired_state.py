"""What is offered of a spec, and what a daemon takes."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from bettercompute.delivery import desired_state
from bettercompute.delivery.desired_state import ASK_FOR_FULL, HeldSpec, NodeGenerations, Offer, SpecVerdict, StoredSpec

SPEC = StoredSpec(
    generation=5,
    body=b"full",
    signature=b"full-signature",
    patch_base_generation=4,
    patch_body=b"patch",
    patch_signature=b"patch-signature",
)


@pytest.mark.parametrize("offered", [4, 5, 6])
@pytest.mark.parametrize("applied", [3, 4, 5])
@pytest.mark.parametrize(("requested", "full_only", "signed_only"), list(product([True, False], repeat=3)))
@pytest.mark.parametrize("signatures", ["both", "full", "patch", "none"])
def test_every_offer(offered, applied, signatures, *, requested, full_only, signed_only):
    spec = replace(
        SPEC,
        signature=b"full-signature" if signatures in ("both", "full") else b"",
        patch_signature=b"patch-signature" if signatures in ("both", "patch") else b"",
    )
    given = desired_state.offer(
        spec,
        offered_generation=offered,
        applied_generation=applied,
        requested=requested,
        full_only=full_only,
        signed_only=signed_only,
    )
    if offered >= 5 and not requested:
        assert given is None, "each generation is offered once"
        return
    may_patch = applied == 4 and not requested and not full_only
    candidates = ([Offer(b"patch", spec.patch_signature)] if may_patch else []) + [Offer(b"full", spec.signature)]
    fit = [one for one in candidates if one.signature or not signed_only]
    assert given == (fit[0] if fit else None)


@pytest.mark.parametrize(
    ("generation", "applied", "sha256", "due"),
    [
        (0, 0, b"", False),
        (1, 0, b"", True),
        (1, 1, b"x", False),
        (1, 1, b"", True),
        (2, 1, b"x", True),
        (1, 2, b"x", False),
    ],
)
def test_what_is_due_at_welcome(generation, applied, sha256, *, due):
    assert (
        desired_state.due_at_welcome(
            generation=generation, has_spec=generation > 0, applied_generation=applied, spec_sha256=sha256
        )
        is due
    )


HELD = HeldSpec(
    node_id="n",
    trust_domain="bc.local",
    observed_generation=7,
    applied_generation=6,
    floor_generation=6,
    holds_spec=True,
)
WHOLE = replace(HELD, applied_generation=7, floor_generation=7)


@pytest.mark.parametrize(
    ("held", "said", "verdict"),
    [
        (HELD, {"generation": 8}, SpecVerdict.TAKE),
        (HELD, {"generation": 7}, SpecVerdict.HELD),
        (HELD, {"generation": 5}, SpecVerdict.GENERATION_BEHIND),
        (replace(HELD, floor_generation=9), {"generation": 8}, SpecVerdict.GENERATION_BEHIND),
        (HELD, {"generation": 8, "node_id": "m"}, SpecVerdict.WRONG_NODE),
        (HELD, {"generation": 8, "trust_domain": "other"}, SpecVerdict.WRONG_TRUST_DOMAIN),
        (HELD, {"generation": 8, "full": False}, SpecVerdict.EMPTY),
        (WHOLE, {"generation": 8, "full": False, "patch_base_generation": 7}, SpecVerdict.TAKE),
        (WHOLE, {"generation": 8, "full": False, "patch_base_generation": 6}, SpecVerdict.BASE_MISMATCH),
        # Generation 7 is parked: a patch over what is applied would be laid over what is held.
        (HELD, {"generation": 8, "full": False, "patch_base_generation": 6}, SpecVerdict.BASE_MISMATCH),
        (HELD, {"generation": 8, "full": False, "patch_base_generation": 7}, SpecVerdict.BASE_MISMATCH),
        (HELD, {"generation": 0}, SpecVerdict.BAD_GENERATION),
        (HELD, {"generation": 2**63}, SpecVerdict.BAD_GENERATION),
        (HELD, {"generation": 7, "full": False, "patch_base_generation": 6}, SpecVerdict.HELD),
        (replace(HELD, holds_spec=False), {"generation": 6}, SpecVerdict.TAKE),
        (
            replace(HELD, holds_spec=False),
            {"generation": 8, "full": False, "patch_base_generation": 6},
            SpecVerdict.BASE_MISMATCH,
        ),
    ],
)
def test_every_verdict(held, said, verdict):
    body = {"node_id": "n", "trust_domain": "bc.local", "full": True, "patch_base_generation": None}
    assert desired_state.spec_verdict(held, **{**body, **said}) is verdict


@pytest.mark.parametrize(
    ("generation", "observed", "applied", "overtaken_by", "following"),
    [
        (0, 0, 0, None, 1),
        (3, 3, 3, None, 4),
        (3, 2, 1, None, 4),
        (3, 5, 5, 5, 6),
        (3, 5, 2, 5, 6),
        (3, 2**62, 3, None, 4),
        (3, 3 + desired_state.GENERATION_LEAP_MAX, 3, 3 + desired_state.GENERATION_LEAP_MAX, 1_000_004),
    ],
)
def test_a_new_generation_is_above_what_the_daemon_knows(generation, observed, applied, overtaken_by, following):
    held = NodeGenerations(generation=generation, observed_generation=observed, applied_generation=applied)
    assert desired_state.overtaken_by(held) == overtaken_by
    assert desired_state.next_generation(held) == following


STEPS = settings(max_examples=40, stateful_step_count=40)


class OneSpec(RuleBasedStateMachine):
    """A store, a daemon and what is on its way between them: generations only rise, and the newest comes through."""

    def __init__(self):
        super().__init__()
        self.generation = 0
        self.base = None
        self.offered = 0
        self.observed = self.applied = self.floor = 0
        self.holds = False
        self.asked = False
        self.on_its_way = []
        """Generation, and the base where it is a patch."""

    @rule(one_section=st.booleans())
    def publish(self, one_section):
        known = NodeGenerations(
            generation=self.generation, observed_generation=self.observed, applied_generation=self.applied
        )
        new = desired_state.next_generation(known)
        assert new > max(self.generation, self.applied)
        self.base = self.generation if one_section and self.generation else None
        self.generation = new

    @precondition(lambda self: self.generation > 0)
    @rule()
    def offer(self):
        spec = StoredSpec(
            generation=self.generation,
            body=b"full",
            patch_base_generation=self.base,
            patch_body=b"" if self.base is None else b"patch",
        )
        found = desired_state.offer(
            spec,
            offered_generation=self.offered,
            applied_generation=self.applied,
            requested=self.asked,
            full_only=False,
            signed_only=False,
        )
        assert (found is None) == (self.offered >= self.generation and not self.asked), "once a session, or when asked"
        if found is not None:
            assert not (self.asked and found.body == b"patch"), "a patch is never the answer to a request"
            self.offered, self.asked = self.generation, False
            self.on_its_way.append((self.generation, self.base if found.body == b"patch" else None))

    @precondition(lambda self: self.on_its_way)
    @rule(converges=st.booleans())
    def arrive(self, converges):
        generation, base = self.on_its_way.pop(0)
        held = HeldSpec(
            node_id="n",
            trust_domain="t",
            observed_generation=self.observed,
            applied_generation=self.applied,
            floor_generation=self.floor,
            holds_spec=self.holds,
        )
        verdict = desired_state.spec_verdict(
            held, node_id="n", trust_domain="t", generation=generation, full=base is None, patch_base_generation=base
        )
        self.asked |= verdict in ASK_FOR_FULL
        if verdict is not SpecVerdict.TAKE:
            return
        assert generation > self.observed or not self.holds, "what was read is not taken twice"
        assert generation >= self.floor, "nothing below what was ever applied"
        self.observed, self.holds = generation, True
        if converges:
            self.applied = self.floor = generation

    @rule()
    def lose_what_is_held(self):
        """A lost journal: only the floor outlives it. The next Hello says that no spec is held."""
        self.observed = self.applied = 0
        self.holds = False
        self._reconnect()

    @rule()
    def reconnect(self):
        self._reconnect()

    def _reconnect(self):
        self.on_its_way.clear()
        self.offered, self.asked = 0, False
        due = desired_state.due_at_welcome(
            generation=self.generation,
            has_spec=self.generation > 0,
            applied_generation=self.applied,
            spec_sha256=b"held" if self.holds else b"",
        )
        if due:
            self.offered = self.generation
            self.on_its_way.append((self.generation, None))

    @invariant()
    def a_reconnect_heals_everything(self):
        """Whatever was lost: one Welcome and what follows it lead to the newest generation."""
        if self.generation == 0:
            return
        verdict = desired_state.spec_verdict(
            HeldSpec(
                node_id="n",
                trust_domain="t",
                observed_generation=self.observed,
                applied_generation=self.applied,
                floor_generation=self.floor,
                holds_spec=self.holds,
            ),
            node_id="n",
            trust_domain="t",
            generation=self.generation,
            full=True,
            patch_base_generation=None,
        )
        read = self.holds and self.observed == self.generation
        assert verdict is (SpecVerdict.HELD if read else SpecVerdict.TAKE)


TestOneSpec = OneSpec.TestCase
TestOneSpec.settings = STEPS
