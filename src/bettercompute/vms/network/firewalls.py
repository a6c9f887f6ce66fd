"""Named firewalls, and their copies in an instance's spec. See docs/vms/firewall.md.

A spec carries a copy of each of its firewalls, and their union as its rules. A host reads only those rules.
So changing one firewall never needs the rows of the instance's other firewalls, which a database restore may have lost.

The members of a firewall are the instances that use it. A rule can name a firewall in place of an address, and then
matches that firewall's members. Rules are kept as normalized texts such as `tcp/22` (see `rules`).
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_FIREWALLS, MAX_NETWORK_RULES
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.text.quoting import shown
from bettercompute.text.uuids import is_uuid
from bettercompute.vms.labels import TitleAndLabels
from bettercompute.vms.network import blocks, private_cards, rules

__all__: list[str] = []

PER_OWNER_MAX: Final = 100
MEMBERS_MAX: Final = 500
"""The most instances per firewall, because a request that changes the firewall checks them all."""
OUT: Final = "out:"
"""What the text of an outbound rule begins with."""
_ALL_OUT: Final = f"{OUT}all"
# The other half of a spec's outbound rules is for the provider's `deny_out`, which a customer must not crowd out.
_OUTBOUND_MAX: Final = MAX_NETWORK_RULES // 2
RULES_MAX: Final = MAX_NETWORK_RULES + _OUTBOUND_MAX
"""The limit for both directions together."""

# A host treats an empty rule list as open. So "closed" is one rule for ICMP, which reaches a public IP anyway.
_CLOSED: Final = ("icmp",)
# Likewise, "nothing may leave" is one outbound rule for an address that no packet has.
_NOWHERE: Final = ("all@0.0.0.0/32",)
_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")

Rules = Sequence[tuple[str, str | None]]
"""Rules as a request has them, each with its description. None keeps the present description."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Firewall:
    """Rules that several instances of one owner share."""

    firewall_id: str
    owner: str
    name: str
    title: str = ""
    description: str = ""
    rules: Mapping[str, str] = field(default_factory=dict)
    """The description of each inbound rule, by the rule's text."""
    outbound: Mapping[str, str] = field(default_factory=lambda: {_ALL_OUT: ""})
    """The same for outbound rules."""
    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)
    """Data that programs attach to rules, by the rule's text."""
    changed_at_ms: int = 0
    """When its name, its title or its rules last changed."""
    created_at_ms: int = 0

    @property
    def all_rules(self) -> dict[str, str]:
        """Return the rules of both directions."""
        return {**self.rules, **self.outbound}

    @property
    def sources(self) -> set[str]:
        """Return the names of the firewalls that its rules name."""
        return {rules.parse_rule(text.removeprefix(OUT)).firewall for text in self.all_rules} - {""}

    @property
    def copy(self) -> messages.InstanceFirewall:
        """Return the copy of this firewall that a member's spec carries."""
        limits_outbound = list(self.outbound) != [_ALL_OUT]
        return messages.InstanceFirewall(
            firewall_id=self.firewall_id,
            name=self.name,
            title=self.title,
            allow=list(self.rules),
            limits_outbound=limits_outbound,
            allow_out=[text.removeprefix(OUT) for text in self.outbound if limits_outbound],
            changed_at_ms=self.changed_at_ms,
        )

    def rule_id(self, text: str) -> str:
        """Return a rule's id. It is derived, so that it also survives a database restore that has forgotten it."""
        digits = hashlib.sha256(f"{self.firewall_id} {text}".encode()).hexdigest()
        return f"{digits[:8]}-{digits[8:12]}-8{digits[13:16]}-8{digits[17:20]}-{digits[20:32]}"  # a UUID of version 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """The fields of a firewall that a request changes. None: it stays as it is."""

    name: str | None = None
    title: str | None = None
    description: str | None = None
    rules: Rules | None = None
    """These replace all inbound rules. If any of them is outbound, they replace all outbound rules too."""
    remove_rules: Sequence[str] = ()
    """The rules to remove, each by its id or its text."""
    add_rules: Rules = ()
    only_new: bool = False
    """Refuse `add_rules` if the firewall has one of them."""
    annotations: Mapping[str, str] = field(default_factory=dict)
    labels: Mapping[str, str | None] = field(default_factory=dict)
    """The labels to set. A value of None removes that label."""


def apply_change(firewall: Firewall, change: Change, *, now_ms: int) -> Firewall:
    """Return a firewall after a change, or refuse that."""
    name = firewall.name if change.name is None else change.name
    if not is_name(name):
        fix = "use up to 63 lower-case letters, digits and inner hyphens, but neither an id nor the word none"
        raise refuse(Reason.BAD_REQUEST, f"{shown(name)} cannot name a firewall", fix=fix)
    new_rules = _rules_after_change(firewall, change, name=name)
    outbound = {text: description for text, description in new_rules.items() if text.startswith(OUT)}
    inbound = {text: description for text, description in new_rules.items() if text not in outbound}
    _check_counts(f"firewall {name}", inbound=len(inbound), outbound=len(outbound))
    labels = {key: value for key, value in {**firewall.labels, **change.labels}.items() if value is not None}
    labelled = TitleAndLabels(title=firewall.title if change.title is None else change.title, labels=labels)
    annotations = {
        **firewall.annotations,
        **{_normalized(raw_text): value for raw_text, value in change.annotations.items()},
    }
    after = replace(
        firewall,
        name=name,
        title=labelled.title,
        labels=labelled.labels,
        description=firewall.description if change.description is None else change.description,
        rules=inbound,
        outbound=outbound,
        annotations={text: value for text, value in annotations.items() if value and text in new_rules},
    )
    copies_must_change = after.copy != firewall.copy
    is_new = not firewall.changed_at_ms
    return with_next_version(after, now_ms=now_ms) if copies_must_change or is_new else after


def _rules_after_change(firewall: Firewall, change: Change, *, name: str) -> dict[str, str]:
    """Return the rules of both directions after replacing, then removing, then adding. `name` is for refusals."""
    old_rules = firewall.all_rules
    new_rules = dict(old_rules) if change.rules is None else _with_rules({}, change.rules, known=old_rules)
    if not any(text.startswith(OUT) for text in new_rules):  # a request with only inbound rules keeps the outbound ones
        new_rules.update(firewall.outbound)
    new_rules = _without_rules(new_rules, change.remove_rules, firewall=firewall)
    if change.only_new:
        _check_new(change.add_rules, new_rules, firewall_name=name)
    return _with_rules(new_rules, change.add_rules, known=old_rules)


def is_name(name: str) -> bool:
    """Return whether a firewall can have this name."""
    # A customer must not be able to use another firewall's id as a name, and `--firewall none` detaches all.
    return bool(_NAME.fullmatch(name)) and not is_uuid(name) and name != "none"


def with_next_version(firewall: Firewall, *, now_ms: int) -> Firewall:
    """Return the next version of a firewall. Versions are times, so that a restored database reuses none."""
    return replace(firewall, changed_at_ms=max(now_ms, firewall.changed_at_ms + 1))


def set_firewalls(spec: messages.InstanceSpec, copies: Iterable[messages.InstanceFirewall]) -> None:
    """Give a spec these firewalls, at least one, in place of its inbound rules."""
    unique = list({copy.firewall_id: copy for copy in copies}.values())
    if len(unique) > MAX_FIREWALLS:
        raise conflict(Code.LIMIT_REACHED, f"an instance can have {MAX_FIREWALLS} firewalls", "merge some of them")
    allow = list(dict.fromkeys(text for copy in unique for text in copy.allow))
    spec.ClearField("firewalls")
    spec.firewalls.extend(unique)
    _check_counts(f"instance {spec.name}, with all its firewalls,", inbound=len(allow), outbound=len(allow_out(spec)))
    spec.network_policy.ClearField("ingress")
    spec.network_policy.ingress.extend(rules.ingress(allow or _CLOSED))
    sync_outbound_rules(spec)


def sync_outbound_rules(spec: messages.InstanceSpec) -> None:
    """Rebuild a spec's outbound rules from its firewalls. The provider's `deny_out` rules stay, and come first."""
    egress = rules.egress(rules.deny_out_texts(spec.network_policy), allow_out(spec))
    if egress != list(spec.network_policy.egress):
        spec.network_policy.ClearField("egress")
        spec.network_policy.egress.extend(egress)


def allow_out(spec: messages.InstanceSpec) -> Sequence[str]:
    """Return what any firewall of an instance lets out. Without firewalls, that is everything."""
    texts = dict.fromkeys(text.removeprefix(OUT) for copy in spec.firewalls for text in outbound_of(copy))
    allows_everything = "all" in texts or texts.keys() >= {"all@0.0.0.0/0", "all@::/0"}
    if not spec.firewalls or allows_everything:
        return rules.EVERYTHING
    return list(texts) or _NOWHERE


def outbound_of(copy: messages.InstanceFirewall) -> list[str]:
    """Return the outbound rules of the firewall that a spec has a copy of."""
    return [OUT + text for text in copy.allow_out] if copy.limits_outbound else [_ALL_OUT]


def update_firewall_copies(spec: messages.InstanceSpec, *changed: Firewall) -> None:
    """Update an instance's spec with the current versions of these firewalls."""
    copies = {firewall.firewall_id: firewall.copy for firewall in changed}
    set_firewalls(spec, [copies.get(old_copy.firewall_id, old_copy) for old_copy in spec.firewalls])


def has_removed_rule(copy: messages.InstanceFirewall, firewall: Firewall) -> bool:
    """Return whether a copy has a rule that the firewall no longer has."""
    return bool({*copy.allow, *outbound_of(copy)} - firewall.all_rules.keys())


def without_removed_rules(copy: messages.InstanceFirewall, firewall: Firewall) -> Firewall:
    """Return a copy's version of a firewall, with only those rules that the firewall still has."""
    return replace(
        firewall,
        name=copy.name,
        title=copy.title,
        changed_at_ms=copy.changed_at_ms,
        rules={text: "" for text in copy.allow if text in firewall.rules},
        outbound={text: "" for text in outbound_of(copy) if text in firewall.outbound},
    )


def has_differing_copy(spec: messages.InstanceSpec, firewall: Firewall) -> bool:
    """Return whether an instance is a member of a firewall, but its copy differs from the firewall."""
    is_member = spec.owner == firewall.owner and firewall.firewall_id in memberships(spec)
    return is_member and find_copy(spec, firewall.firewall_id) != firewall.copy


def has_outdated_copy(spec: messages.InstanceSpec, firewall: Firewall) -> bool:
    """Return whether an instance is a member of a firewall, and has an older version of it."""
    return has_differing_copy(spec, firewall) and memberships(spec)[firewall.firewall_id] < firewall.changed_at_ms


def find_copy(spec: messages.InstanceSpec, firewall_id: str) -> messages.InstanceFirewall | None:
    """Return a spec's copy of a firewall. None: it is no member."""
    return next((firewall for firewall in spec.firewalls if firewall.firewall_id == firewall_id), None)


def memberships(spec: messages.InstanceSpec) -> dict[str, int]:
    """Return the version of each firewall that an instance uses, by id. It leaves them as soon as it is `deleting`."""
    is_deleted = spec.state == messages.INSTANCE_STATE_DELETED
    return {} if is_deleted else {firewall.firewall_id: firewall.changed_at_ms for firewall in spec.firewalls}


def source_firewall_names(spec: messages.InstanceSpec) -> set[str]:
    """Return the names of the firewalls that an instance's rules name."""
    if spec.state == messages.INSTANCE_STATE_DELETED:
        return set()
    return {rule.firewall for rule in (*spec.network_policy.ingress, *spec.network_policy.egress) if rule.firewall}


def prefixes_of(spec: messages.InstanceSpec) -> dict[str, list[str]]:
    """Return a member's addresses by the id of their private network, and its public ones under an empty text."""
    private = {nic.network_id: private_cards.allowed_source_prefixes(nic) for nic in spec.private_cards}
    return {"": list(map(str, blocks.public_leases(spec))), **private}


def remove_firewall_source_rules(spec: messages.InstanceSpec) -> None:
    """Remove the inbound rules that name a firewall, without opening anything."""
    if source_firewall_names(spec):
        kept = [rules.format_rule(rule) for rule in spec.network_policy.ingress if not rule.firewall]
        spec.network_policy.ClearField("ingress")
        spec.network_policy.ingress.extend(rules.ingress(kept or _CLOSED))


def check_no_rules_beside_firewalls(
    spec: messages.InstanceSpec, *, allow: Sequence[str] | None, names: Sequence[str] | None
) -> None:
    """Refuse new inbound rules for an instance with firewalls, because a firewall's next change would erase them.

    `allow` has a request's inbound rules, and `names` its firewalls. None: the request does not change them.
    """
    if names and allow:
        problem = "an instance has either named firewalls or rules of its own"
        raise refuse(Reason.BAD_REQUEST, problem, fix="leave out --allow or --firewall", customer_fix="choose one")
    keeps_firewalls = spec.firewalls and names is None
    if keeps_firewalls and allow is not None and rules.ingress(allow) != list(spec.network_policy.ingress):
        named = ", ".join(firewall.name for firewall in spec.firewalls)
        raise conflict(
            Code.WRONG_STATE,
            f"instance {spec.name} gets its inbound rules from the firewall {named}",
            "change that with `better-compute firewalls set`, or add --firewall none",
            customer_fix="change that firewall, or detach it",
        )


def plan_membership_change(
    spec: messages.InstanceSpec, *, add: Sequence[str], remove: Sequence[str]
) -> tuple[list[str], Sequence[str] | None]:
    """Return an instance's firewalls (ids or names) and own inbound rules after adding and removing firewalls.

    The own rules are None while a firewall remains. Otherwise they close all ports.
    """
    own_rules = [] if spec.firewalls else rules.allow_texts(spec.network_policy)
    own_rules_open_ports = bool(set(own_rules) - set(_CLOSED))
    if add and own_rules_open_ports:
        raise conflict(
            Code.WRONG_STATE,
            f"instance {spec.name} has rules of its own ({', '.join(own_rules)}), which a firewall would erase",
            "replace them with --firewall",
            customer_fix="remove those first",
        )
    # A firewall may be given by its name or by its id.
    ids = {key: firewall.firewall_id for firewall in spec.firewalls for key in (firewall.name, firewall.firewall_id)}
    if unknown := [name for name in remove if name.lower() not in ids]:
        fix = f"it has {', '.join(firewall.name for firewall in spec.firewalls) or 'none'}"
        raise refuse(Reason.NOT_FOUND, f"instance {spec.name} has no firewall {shown(unknown[0])}", fix=fix)
    removed = {ids[name.lower()] for name in remove}
    kept_ids = [firewall.firewall_id for firewall in spec.firewalls if firewall.firewall_id not in removed]
    ids_and_names = [*kept_ids, *add]
    return ids_and_names, (None if ids_and_names else _CLOSED)


def are_valid(spec: messages.InstanceSpec) -> bool:
    """Return whether a spec's firewalls are such as a request makes. Raises `Refused` for a bad rule or title."""
    are_distinct = len({copy.firewall_id for copy in spec.firewalls}) == len(spec.firewalls)
    return are_distinct and all(map(_is_valid_copy, spec.firewalls))


def _is_valid_copy(copy: messages.InstanceFirewall) -> bool:
    if not (is_uuid(copy.firewall_id) and is_name(copy.name)):
        return False
    TitleAndLabels(title=copy.title)  # refuses a bad title
    # A rule is in its normal form if parsing and formatting it gives the same text.
    return (
        copy.changed_at_ms > 0
        and list(map(rules.format_rule, rules.ingress(copy.allow))) == list(copy.allow)
        and list(map(_normalized, outbound_of(copy))) == outbound_of(copy)
        and len(copy.allow_out) <= _OUTBOUND_MAX
    )


def _with_rules(present: Mapping[str, str], added: Rules, *, known: Mapping[str, str]) -> dict[str, str]:
    """Return `present` with `added`. A rule without a description keeps the one from `present` or from `known`."""
    merged = dict(present)
    for raw_text, description in added:
        text = _normalized(raw_text)
        merged[text] = merged.get(text, known.get(text, "")) if description is None else description
    return merged


def _without_rules(present: Mapping[str, str], removed: Sequence[str], *, firewall: Firewall) -> dict[str, str]:
    """Return the rules without those named by id or text. Refuse to remove a rule that is not there."""
    remaining = dict(present)
    by_id = {firewall.rule_id(text): text for text in firewall.all_rules}
    for id_or_text in dict.fromkeys(removed):
        text = id_or_text if is_uuid(id_or_text) else _normalized(id_or_text)
        # Ignoring it would leave a port open that the caller believes to be closed.
        if remaining.pop(by_id.get(text, text), None) is None:
            fix = f"it has {', '.join(firewall.outbound if text.startswith(OUT) else firewall.rules) or 'none'}"
            raise refuse(Reason.NOT_FOUND, f"firewall {firewall.name} has no rule {text}", fix=fix)
    return remaining


def _check_new(added: Rules, present: Mapping[str, str], *, firewall_name: str) -> None:
    """Refuse to add a rule that the firewall has already."""
    if duplicates := [text for raw_text, _ in added if (text := _normalized(raw_text)) in present]:
        raise conflict(
            Code.NOTHING_TO_DO, f"firewall {firewall_name} has the rule {duplicates[0]} already", "leave it out"
        )


def _normalized(text: str) -> str:
    if text.strip().lower().startswith(OUT):
        return OUT + rules.format_rule(rules.parse_rule(text.strip()[len(OUT) :]))
    return rules.format_rule(rules.parse_rule(text))


def _check_counts(holder: str, *, inbound: int, outbound: int) -> None:
    for count, noun, limit in ((inbound, "rules", MAX_NETWORK_RULES), (outbound, "outbound rules", _OUTBOUND_MAX)):
        if count > limit:
            problem = f"{holder} would have {count} {noun}, and the limit is {limit}"
            raise conflict(Code.LIMIT_REACHED, problem, "join ports into ranges such as tcp/8000-8100")
