"""Track the limits, outgoing rules and backup plan that the provider has set for an instance in place of its plan's.

The instance's spec (`entry`) has both the provider's settings (`overrides`) and the effective values (`limits`,
`network_policy`). A host reads only the effective values. `deny_out` lists the rules that block outgoing traffic. A
rule of the plan is *lifted* if the provider has removed it for this instance. A limit of 0 means no limit.
See docs/customers/plans.md.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

from bettercompute.billing.plans import NO_PLAN, Plan
from bettercompute.protocol import messages
from bettercompute.vms.changes import Settings
from bettercompute.vms.network import rules
from bettercompute.vms.settings import LIMITS, check

__all__: list[str] = []


def limits_of(entry: messages.InstanceSpec, plan: Plan) -> dict[str, int]:
    """Return an instance's effective limits by name: the provider's override if there is one, or else the plan's.

    A throttle, which applies once the traffic allowance is used up, can lower the bandwidth but never raise it.
    """
    overridden = {field.name: value for field, value in entry.overrides.ListFields()}
    limits = {name: overridden.get(name, getattr(plan, name)) for name in LIMITS}
    bandwidths = (limits["bandwidth_bits_per_second"], entry.throttle_bits_per_second)
    lowest_bandwidth = min((bandwidth for bandwidth in bandwidths if bandwidth), default=0)
    return limits | {"bandwidth_bits_per_second": lowest_bandwidth}


def deny_out_of(entry: messages.InstanceSpec, plan: Plan) -> list[str]:
    """Return the rules that block outgoing traffic: the provider's, and the plan's rules that are not lifted."""
    plan_rules = [rule for rule in _normalized(plan.deny_out) if rule not in entry.overrides.lifted]
    return list(dict.fromkeys([*entry.overrides.deny_out, *plan_rules]))


def backup_plan_of(entry: messages.InstanceSpec, plan: Plan) -> str:
    """Return the backup plan that an instance must follow. Empty: none."""
    if entry.overrides.HasField("backup_plan"):
        return entry.overrides.backup_plan
    # `entry.backups`: the customer has switched on the plan's optional backups.
    return plan.optional_backup_plan if entry.backups else plan.backup_plan


def effective_settings(entry: messages.InstanceSpec, plan: Plan, asked: Settings) -> Settings:
    """Return a request's settings with the limits and outgoing rules that the instance must have."""
    limits: dict[str, Any] = limits_of(entry, plan)
    return replace(asked, **limits, deny_out=deny_out_of(entry, plan))


def infer_overrides(entry: messages.InstanceSpec, plan: Plan | None, *, backup_plan: str) -> messages.InstanceOverrides:
    """Return the overrides of an instance that was sold with `plan` and currently follows `backup_plan`.

    Release 0.3.0 records no overrides. So a setting that matches neither the recorded overrides nor the plan counts as
    an override too.
    """
    inferred = messages.InstanceOverrides.FromString(entry.overrides.SerializeToString())  # a copy
    is_recorded = entry.HasField("overrides")
    if plan is None and is_recorded:
        return inferred  # without a plan, settings that are not recorded as overrides are left from a former plan
    plan = plan or Plan(name=NO_PLAN)
    for name, expected in limits_of(entry, plan).items():
        if getattr(entry.limits, name) != expected:
            setattr(inferred, name, getattr(entry.limits, name))
    actual_rules, expected_rules = rules.deny_out_texts(entry.network_policy), deny_out_of(entry, plan)
    # A rule in force is the provider's if it is recorded as such, or if the plan does not explain it.
    recorded_rules = entry.overrides.deny_out
    inferred.deny_out[:] = [rule for rule in actual_rules if rule in recorded_rules or rule not in expected_rules]
    # A rule of the plan that should be in force, but is not, must have been lifted.
    missing_rules = set(expected_rules) - set(actual_rules)
    inferred.lifted.extend(rule for rule in _normalized(plan.deny_out) if rule in missing_rules)
    if not is_recorded and backup_plan != plan.backup_plan:
        inferred.backup_plan = backup_plan
    return inferred


def record_overrides(
    overrides: messages.InstanceOverrides, asked: Settings, *, backup_plan: str | None, replaced: Sequence[str] = ()
) -> None:
    """Record the settings of a provider's request as overrides.

    `replaced` are the plan's outgoing rules that the request's rules replace. Any that the request omits is lifted.
    """
    overrides.SetInParent()  # even empty overrides then count as recorded in `infer_overrides`
    for name in LIMITS:
        if (value := getattr(asked, name)) is not None:
            check({name: value})  # refuses a value that is out of range
            setattr(overrides, name, value)
    if asked.deny_out is not None:
        overrides.deny_out[:] = _normalized(asked.deny_out)
        overrides.lifted[:] = [rule for rule in _normalized(replaced) if rule not in overrides.deny_out]
    if backup_plan is not None:
        overrides.backup_plan = "" if backup_plan == NO_PLAN else backup_plan


def remove_overrides(overrides: messages.ProtoMessage, names: Collection[str]) -> None:
    """Remove these overrides, so that the settings follow the plan again."""
    for name in names:
        overrides.ClearField(name)
    if "deny_out" in names:
        overrides.ClearField("lifted")


def overrides_stricter_than_plan(overrides: messages.InstanceOverrides, plan: Plan) -> messages.InstanceOverrides:
    """Return the overrides that are stricter than a plan. A clone inherits those, but not the more generous ones."""
    stricter = messages.InstanceOverrides(deny_out=overrides.deny_out)
    for name in LIMITS:
        override, plan_limit = getattr(overrides, name), getattr(plan, name)
        if override and (override <= plan_limit or not plan_limit):  # 0 is no limit
            setattr(stricter, name, override)
    return stricter


def _normalized(deny_out: Sequence[str]) -> list[str]:
    """Parse rules and format them again, so that equal rules have equal texts."""
    return rules.deny_out_texts(messages.NetworkPolicy(egress=rules.egress(deny_out)))
