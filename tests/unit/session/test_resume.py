"""The resume rules over their whole product, against an oracle written from the page, and invariants beside it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import product

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from bettercompute.delivery.commands import TERMINAL, CommandState, Merge, Move, merge, moved
from bettercompute.delivery.journal_rules import JournalEntry
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, Proof, pack_payload
from bettercompute.session import resume
from bettercompute.session.in_flight import CommandInFlight
from bettercompute.session.resume import AtDelivery, AtStart, Reconnect, Rule

# Kinds of every flavour that the rules know, by retry-safe and proof.
FLAVOURS = {
    "safe": KINDS["inventory.refresh"],
    "unsafe": KINDS["gpu.reset"],
    "reboot": KINDS["node.reboot"],
    "reboot-unsafe": replace(KINDS["node.reboot"], retry_safe=False),
    "kexec": replace(KINDS["node.reboot"], proof=Proof.BOOT_ID_AND_ROLE),
    "upgrade": KINDS["daemon.upgrade"],
}
KINDS_TRIED = {name: replace(kind, name=name) for name, kind in FLAVOURS.items()}


@dataclass(frozen=True)
class Case:
    """One point of the product."""

    flavour: str
    state: CommandState
    attempt: int
    boot_changed: bool
    role_changed: bool
    version_reached: bool
    journal_changed: bool
    running: bool
    result: bool
    cancel: bool
    allowed: bool
    doubtful: bool
    proven: bool


def cases():
    flags = [True, False]
    states = [CommandState.DISPATCHED, CommandState.ACKED, CommandState.RUNNING]
    for flavour in KINDS_TRIED:
        roles = flags if flavour == "kexec" else [False]
        versions = flags if flavour == "upgrade" else [False]
        for values in product(states, [1, 3], flags, roles, versions, *([flags] * 7)):
            yield Case(flavour, *values)


def settle(case):
    payload = messages.DaemonUpgradePayload(target_version="9.9.9")
    body = messages.CommandBody(command_id="c", payload=pack_payload(payload)).SerializeToString()
    command = CommandInFlight(
        command_id="c",
        kind=case.flavour,
        lane=1,
        seq=1,
        state=case.state,
        attempt=case.attempt,
        sent_boot_id="boot-1",
        cancel_requested=case.cancel,
        body=body,
    )
    reconnect = Reconnect(
        boot_id="boot-2" if case.boot_changed else "boot-1",
        role=3 if case.role_changed else 1,
        previous_role=1,
        daemon_version="9.9.9" if case.version_reached else "1.0.0",
        journal_changed=case.journal_changed,
        boot_changed=case.boot_changed,
        doubtful=case.doubtful,
        proven=case.proven,
        running=frozenset({"c"} if case.running else ()),
        results=frozenset({"c"} if case.result else ()),
        allowed_kinds=None if case.allowed else frozenset({"other"}),
    )
    return resume.settle(command, reconnect, kinds=KINDS_TRIED)


def oracle(case):
    """The outcome in one word, from a list of the page's sentences, each independent of the code."""
    kind = KINDS_TRIED[case.flavour]
    effect_seen = {
        "reboot": case.boot_changed,
        "reboot-unsafe": case.boot_changed,
        "kexec": case.boot_changed and case.role_changed,
        "upgrade": case.version_reached,
    }.get(case.flavour, False)
    rule_5 = case.proven and kind.self_terminating and case.state is not CommandState.DISPATCHED
    rule_6 = case.proven and not rule_5 and case.journal_changed and not kind.retry_safe
    sentences = [
        (case.result, "result"),
        (case.running and (case.cancel or not case.allowed), "keep+cancel"),
        (case.running, "keep"),
        (not case.allowed, "cancelled:kind-not-allowed"),
        (case.cancel and case.journal_changed, "cancelled:cancelled"),
        (case.cancel, "cancel"),
        (rule_5 and effect_seen and not case.doubtful, "succeeded:"),
        (
            rule_5 and case.boot_changed and (case.flavour != "upgrade" or case.journal_changed or case.doubtful),
            "failed:not-proven",
        ),
        (rule_5 and case.journal_changed, "failed:journal-lost"),
        (rule_6, "failed:journal-lost"),
        (kind.self_terminating and case.attempt >= 3, "failed:attempts-exhausted"),
    ]
    return next((outcome for holds, outcome in sentences if holds), "resend")


def in_one_word(settled):
    if settled.end is not None:
        return f"{settled.end.state.name.lower()}:{settled.end.reason}"
    if settled.rule is Rule.RESULT:
        return "result"
    if settled.keeps_credit:
        return "keep+cancel" if settled.cancel_frame else "keep"
    if settled.cancel_frame:
        return "cancel"
    assert settled.resend
    return "resend"


RULES_OF = {
    "result": {Rule.RESULT},
    "keep": {Rule.RUNNING},
    "keep+cancel": {Rule.RUNNING},
    "cancelled:kind-not-allowed": {Rule.KIND_NOT_ALLOWED},
    "cancelled:cancelled": {Rule.CANCEL_REQUESTED},
    "cancel": {Rule.CANCEL_REQUESTED},
    "succeeded:": {Rule.SELF_TERMINATING},
    "failed:not-proven": {Rule.SELF_TERMINATING},
    "failed:journal-lost": {Rule.SELF_TERMINATING, Rule.JOURNAL_LOST},
    "failed:attempts-exhausted": {Rule.RESEND},
    "resend": {Rule.RESEND},
}


def test_the_whole_product_against_the_oracle():
    tried, seen = 0, set()
    for case in cases():
        settled = settle(case)
        word = in_one_word(settled)
        assert word == oracle(case), case
        assert settled.rule in RULES_OF[word], case
        seen.add(word)
        tried += 1
    assert tried == (4 * 1 + 2 * 2) * 3 * 2 * 2 * 2**7
    assert seen == {
        *("result", "keep", "keep+cancel", "cancel", "resend", "succeeded:"),
        *("failed:not-proven", "failed:journal-lost", "failed:attempts-exhausted"),
        *("cancelled:kind-not-allowed", "cancelled:cancelled"),
    }


def test_invariants_of_the_whole_product():
    for case in cases():
        settled = settle(case)
        kind = KINDS_TRIED[case.flavour]
        if case.result:
            assert settled.end is None, "a fact beats every guess"
            assert not settled.resend
        if settled.resend:
            assert not case.running, "what runs is not sent again"
            assert case.allowed
            assert not case.cancel
            assert kind.retry_safe or not case.journal_changed or not case.proven or kind.self_terminating
        if settled.end is not None and settled.end.state is CommandState.SUCCEEDED:
            assert kind.self_terminating
            assert not case.doubtful, "a clone proves nothing"
        if not case.proven:
            assert settled.rule not in (Rule.SELF_TERMINATING, Rule.JOURNAL_LOST)
        if settled.rule in (Rule.SELF_TERMINATING, Rule.JOURNAL_LOST):
            assert settled.end is not None


def test_a_kind_that_this_release_does_not_know_is_not_run_twice():
    unknown = replace(case_of("unsafe"), flavour="newer.kind", journal_changed=True)
    settled = settle(unknown)
    assert settled.end is not None
    assert settled.end.reason == resume.JOURNAL_LOST


def case_of(flavour):
    return Case(
        flavour=flavour,
        state=CommandState.RUNNING,
        attempt=1,
        boot_changed=False,
        role_changed=False,
        version_reached=False,
        journal_changed=False,
        running=False,
        result=False,
        cancel=False,
        allowed=True,
        doubtful=False,
        proven=True,
    )


@pytest.mark.parametrize(
    ("case", "reason", "message"),
    [
        (
            {"flavour": "unsafe", "allowed": False},
            resume.KIND_NOT_ALLOWED,
            "the node's certificate does not allow unsafe",
        ),
        (
            {"flavour": "safe", "cancel": True, "journal_changed": True},
            resume.CANCELLED,
            "a cancel was requested, and the node reconnected with a new journal that lacks the command",
        ),
        (
            {"flavour": "upgrade", "boot_changed": True, "journal_changed": True},
            resume.NOT_PROVEN,
            f"the node was rebooted, but this does not prove upgrade ({Proof.DAEMON_VERSION.value})",
        ),
        (
            {"flavour": "reboot", "journal_changed": True},
            resume.JOURNAL_LOST,
            "the node came back with a new journal; reboot may have run and is not run twice",
        ),
        (
            {"flavour": "unsafe", "journal_changed": True},
            resume.JOURNAL_LOST,
            "the node came back with a new journal; unsafe may have run and is not run twice",
        ),
        (
            {"flavour": "reboot", "attempt": 3},
            resume.ATTEMPTS_EXHAUSTED,
            "sent 3 times, at most 3 for a kind that ends the daemon",
        ),
        ({"flavour": "reboot", "boot_changed": True}, "", ""),
    ],
    ids=["not-allowed", "cancelled", "not-proven", "lost-proof", "lost", "exhausted", "proven"],
)
def test_what_people_are_told_of_an_end(case, reason, message):
    end = settle(replace(case_of("safe"), **case)).end
    assert end is not None
    assert (end.command_id, end.reason, end.message) == ("c", reason, message)


@pytest.mark.parametrize(
    ("sent_boot_id", "boot_changed", "ended"),
    [("", True, True), ("", False, False), ("boot-1", False, True), ("boot-2", True, False)],
)
def test_the_boot_of_the_sending_counts_where_it_is_known(sent_boot_id, *, boot_changed, ended):
    """A Hello without this command may lie between; and what an older control plane has sent says no boot."""
    command = CommandInFlight(
        command_id="c",
        kind="reboot",
        lane=1,
        seq=1,
        state=CommandState.RUNNING,
        attempt=1,
        sent_boot_id=sent_boot_id,
        cancel_requested=False,
        body=b"",
    )
    reconnect = Reconnect(
        boot_id="boot-2",
        role=1,
        previous_role=1,
        daemon_version="",
        journal_changed=False,
        boot_changed=boot_changed,
        doubtful=False,
        proven=True,
        running=frozenset(),
        results=frozenset(),
        allowed_kinds=None,
    )
    settled = resume.settle(command, reconnect, kinds=KINDS_TRIED)
    assert (settled.end is not None) is ended


def test_the_wrong_payload_proves_no_upgrade():
    command = CommandInFlight(
        command_id="c",
        kind="daemon.upgrade",
        lane=2,
        seq=1,
        state=CommandState.RUNNING,
        attempt=1,
        sent_boot_id="boot-1",
        cancel_requested=False,
        body=b"\xff\xff",
    )
    reconnect = Reconnect(
        boot_id="boot-1",
        role=1,
        previous_role=1,
        daemon_version="",
        journal_changed=False,
        boot_changed=False,
        doubtful=False,
        proven=True,
        running=frozenset(),
        results=frozenset(),
        allowed_kinds=None,
    )
    assert resume.settle(command, reconnect).resend


# The daemon's half


def left(flavour, *, started, boot_id="boot-1", role=1):
    payload = messages.DaemonUpgradePayload(target_version="9.9.9")
    body = messages.CommandBody(command_id="c", payload=pack_payload(payload))
    return JournalEntry(
        command_id="c",
        kind=flavour,
        lane=1,
        attempt=1,
        state=CommandState.RUNNING if started else CommandState.ACKED,
        not_after_ms=1,
        process_id="earlier",
        started=started,
        start_boot_id=boot_id if started else "",
        start_role=role if started else 0,
        start_version="1.0.0" if started else "",
        command=messages.Command(body=body.SerializeToString()).SerializeToString(),
    )


@pytest.mark.parametrize("flavour", [*KINDS_TRIED, "newer.kind"])
@pytest.mark.parametrize(("boot_changed", "role_changed", "reached"), list(product([True, False], repeat=3)))
@pytest.mark.parametrize("started", [True, False])
def test_every_entry_that_an_earlier_process_left(flavour, *, started, boot_changed, role_changed, reached):
    verdict = resume.at_start(
        left(flavour, started=started),
        boot_id="boot-2" if boot_changed else "boot-1",
        role=3 if role_changed else 1,
        daemon_version="9.9.9" if reached else "1.0.0",
        kinds=KINDS_TRIED,
    )
    effect_seen = {
        "reboot": boot_changed,
        "reboot-unsafe": boot_changed,
        "kexec": boot_changed and role_changed,
        "upgrade": reached,
    }
    if not started:
        expected = AtStart.NOT_STARTED
    elif flavour in effect_seen:
        expected = AtStart.SUCCEEDED if effect_seen[flavour] else AtStart.NO_EFFECT
    else:
        expected = AtStart.MAY_RUN_AGAIN if flavour == "safe" else AtStart.INTERRUPTED
    assert verdict is expected


def test_what_cannot_be_read_of_an_entry_proves_nothing():
    entry = replace(left("upgrade", started=True), command=b"\xff\xff")
    verdict = resume.at_start(entry, boot_id="boot-1", role=1, daemon_version="", kinds=KINDS_TRIED)
    assert verdict is AtStart.NO_EFFECT


@pytest.mark.parametrize("entry_state", [None, *CommandState])
@pytest.mark.parametrize("process_id", ["this", "earlier"])
@pytest.mark.parametrize("cancelled", [True, False])
@pytest.mark.parametrize("seen", [0, CommandState.ACKED, CommandState.RUNNING])
@pytest.mark.parametrize("flavour", ["safe", "unsafe", "newer.kind"])
def test_every_delivery(entry_state, process_id, seen, flavour, *, cancelled):
    entry = None
    if entry_state is not None:
        entry = replace(left(flavour, started=True), state=entry_state, process_id=process_id)
    met = resume.at_delivery(entry, cancelled=cancelled, seen=seen, process_id="this", kind=KINDS_TRIED.get(flavour))
    if entry_state is not None and entry_state >= CommandState.SUCCEEDED:
        expected = AtDelivery.DONE
    elif entry_state is not None:
        expected = AtDelivery.RUNNING if process_id == "this" else AtDelivery.TAKE_UP
    elif cancelled:
        expected = AtDelivery.REFUSED_CANCELLED
    elif seen == 0:
        expected = AtDelivery.NEW
    else:
        expected = AtDelivery.FORGOTTEN_RUNS if flavour == "safe" else AtDelivery.FORGOTTEN_FAILS
    assert met is expected


STEPS = settings(max_examples=40, stateful_step_count=40)
KINDS_RECONNECTED = ("inventory.refresh", "gpu.reset", "node.reboot")


@dataclass
class Machine:
    """What a node is, besides its journal."""

    boot: int = 1
    process: int = 1
    journal: int = 1


class CommandOverReconnects(RuleBasedStateMachine):
    """One command, a control plane's row and a daemon's journal, through cuts, crashes, boots and lost journals.

    It begins at most once unless its kind is retry-safe, and after one undisturbed reconnect nothing is stuck.
    """

    def __init__(self):
        super().__init__()
        self.kind = KINDS["gpu.reset"]
        self.stored = CommandState.PENDING
        self.attempt = 0
        self.sent_boot = ""
        self.machine = Machine()
        self.row = Machine()
        self.entry = None
        self.on_its_way = False
        self.seen = 0
        self.connected = False
        self.begun = []

    @precondition(lambda self: self.stored is CommandState.PENDING and not self.begun and self.attempt == 0)
    @rule(kind=st.sampled_from(KINDS_RECONNECTED))
    def be(self, kind):
        self.kind = KINDS[kind]

    @precondition(lambda self: self.connected and self.stored is CommandState.PENDING)
    @rule()
    def dispatch(self):
        self.stored = moved(self.stored, Move.DISPATCH)
        self._send()

    def _send(self):
        self.attempt += 1
        self.sent_boot = f"boot-{self.machine.boot}"
        self.seen = 0 if self.stored is CommandState.DISPATCHED else int(self.stored)
        self.on_its_way = True

    @precondition(lambda self: self.connected and self.on_its_way)
    @rule()
    def deliver(self):
        self.on_its_way = False
        met = resume.at_delivery(
            self.entry, cancelled=False, seen=self.seen, process_id=f"p{self.machine.process}", kind=self.kind
        )
        match met:
            case AtDelivery.NEW | AtDelivery.FORGOTTEN_RUNS:
                self.entry = self._entry(CommandState.ACKED)
            case AtDelivery.TAKE_UP:
                assert self.entry is not None
                self.entry = replace(self.entry, process_id=f"p{self.machine.process}")
            case AtDelivery.FORGOTTEN_FAILS:
                self.entry = self._entry(CommandState.FAILED)
            case _:
                pass

    def _entry(self, state):
        return JournalEntry(
            command_id="c",
            kind=self.kind.name,
            lane=1,
            attempt=self.attempt,
            state=state,
            not_after_ms=1,
            process_id=f"p{self.machine.process}",
            started=False,
            start_boot_id="",
            start_role=0,
            start_version="",
            command=messages.Command(body=b"").SerializeToString(),
        )

    @property
    def _mine(self):
        entry = self.entry
        return entry is not None and not entry.done and entry.process_id == f"p{self.machine.process}"

    @precondition(lambda self: self._mine and not self.entry.started)
    @rule()
    def begin(self):
        assert self.entry is not None
        boot = f"boot-{self.machine.boot}"
        self.entry = replace(
            self.entry, started=True, state=CommandState.RUNNING, start_boot_id=boot, start_role=1, start_version="1"
        )
        self.begun.append((self.machine.boot, self.machine.process))
        assert self.kind.retry_safe or len(self.begun) == 1, "not retry-safe, and begun twice"

    @precondition(lambda self: self._mine and self.entry.started and not self.kind.self_terminating)
    @rule()
    def finish(self):
        assert self.entry is not None
        self.entry = replace(self.entry, state=CommandState.SUCCEEDED)

    @precondition(lambda self: self.connected and self.entry is not None)
    @rule()
    def report(self):
        assert self.entry is not None
        if merge(self.stored, self.entry.state) is Merge.STORE:
            self.stored = self.entry.state

    @rule()
    def cut(self):
        self.connected = self.on_its_way = False

    @rule(boot=st.booleans())
    def restart(self, boot):
        self.cut()
        self.machine = replace(
            self.machine, process=self.machine.process + 1, boot=self.machine.boot + (1 if boot else 0)
        )
        entry = self.entry
        if entry is None or entry.done:
            return
        verdict = resume.at_start(entry, boot_id=f"boot-{self.machine.boot}", role=1, daemon_version="1")
        if verdict is AtStart.SUCCEEDED:
            self.entry = replace(entry, state=CommandState.SUCCEEDED)
        elif verdict in (AtStart.NO_EFFECT, AtStart.INTERRUPTED):
            self.entry = replace(entry, state=CommandState.FAILED)
        elif verdict is AtStart.MAY_RUN_AGAIN:
            self.entry = replace(entry, started=False)

    @rule()
    def lose_journal(self):
        self.entry = None
        self.machine = replace(self.machine, journal=self.machine.journal + 1)
        self.restart(boot=False)

    @precondition(lambda self: not self.connected)
    @rule()
    def reconnect(self):
        self._reconnect()

    def _reconnect(self):
        self.connected = True
        row, self.row = self.row, replace(self.machine)
        if self.stored not in (CommandState.DISPATCHED, CommandState.ACKED, CommandState.RUNNING):
            return
        entry = self.entry
        settled = resume.settle(
            CommandInFlight(
                command_id="c",
                kind=self.kind.name,
                lane=1,
                seq=1,
                state=self.stored,
                attempt=self.attempt,
                sent_boot_id=self.sent_boot,
                cancel_requested=False,
                body=b"",
            ),
            Reconnect(
                boot_id=f"boot-{self.machine.boot}",
                role=1,
                previous_role=1,
                daemon_version="1",
                journal_changed=row.journal != self.machine.journal,
                boot_changed=row.boot != self.machine.boot,
                doubtful=False,
                proven=True,
                running=frozenset({"c"} if self._mine else ()),
                results=frozenset({"c"} if entry is not None and entry.done else ()),
                allowed_kinds=None,
            ),
        )
        if settled.rule is Rule.RESULT:
            assert entry is not None
            self.stored = entry.state
        elif settled.end is not None:
            self.stored = settled.end.state
        elif settled.resend:
            self._send()

    @invariant()
    def nothing_is_stuck(self):
        """What is in flight on a live session is on its way, in the journal of this process, or about to be told."""
        in_flight = self.stored not in TERMINAL and self.stored is not CommandState.PENDING
        if self.connected and in_flight:
            told = self.entry is not None and self.entry.done
            assert self.on_its_way or self._mine or told


TestCommandOverReconnects = CommandOverReconnects.TestCase
TestCommandOverReconnects.settings = STEPS
