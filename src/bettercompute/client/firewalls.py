"""`client.firewalls`: named sets of firewall rules that several instances share."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence

from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, parse, path_of, target_of
from bettercompute.models.firewalls import ChangedFirewallShape, FirewallShape, InboundChangeShape

__all__ = ["Firewalls"]

_PATH = "firewalls"
_Rules = Sequence[str] | Mapping[str, str]


class Firewalls(Area[Transport]):
    """Rule sets that a customer's instances share. An instance lists its rule sets in its field `firewalls`.

    `name` is a name or an id. Rules are strings such as `tcp/443` or `out:udp/53`, or a mapping from such strings to
    descriptions.
    """

    @call
    async def add(
        self,
        name: str = "",
        *,
        rules: _Rules = (),
        description: str = "",
        owner: str | None = None,
        idempotency_key: str | None = None,
        title: str | None = None,
    ) -> FirewallShape:
        """Add a firewall. Without rules, it lets nothing in but ICMP. The default name is derived from `title`."""
        body = given(name=name, title=title, rules=_rule_bodies(rules), description=description, owner=owner)
        return await self._session.once(FirewallShape, path_of(_PATH), body, key=idempotency_key)

    @listing
    def list(self, *, owner: str | None = None) -> AsyncGenerator[FirewallShape]:
        """List firewalls, the oldest first."""
        return self._session.pages(FirewallShape, path_of(_PATH), owner=owner)

    @call
    async def get(self, name: str, *, owner: str | None = None) -> FirewallShape:
        """Return a firewall with its instances."""
        return await self._session.get(FirewallShape, path_of(_PATH, name), owner=owner)

    @call
    async def update(
        self,
        name: str,
        *,
        rules: _Rules | None = None,
        add_rules: _Rules = (),
        remove_rules: Sequence[str] = (),
        new_name: str | None = None,
        description: str | None = None,
        dry_run: bool = False,
        owner: str | None = None,
        why: str | None = None,
        idempotency_key: str | None = None,
        title: str | None = None,
        labels: Mapping[str, str | None] | None = None,
    ) -> ChangedFirewallShape:
        """Change a firewall on all its instances. `rules` replaces all rules; `remove_rules` takes ids or strings."""
        body = given(name=new_name, description=description, rules=None if rules is None else _rule_bodies(rules))
        body |= given(title=title, labels=labels)
        body |= {"add_rules": _rule_bodies(add_rules), "remove_rules": remove_rules, "dry_run": dry_run}
        path = target_of(path_of(_PATH, name), {"owner": owner, "why": why})
        return await self._session.once(ChangedFirewallShape, path, body, key=idempotency_key, method="PATCH")

    @call
    async def remove(self, name: str, *, owner: str | None = None) -> None:
        """Remove a firewall that no instance uses. It is no error if there is none of this name."""
        await self._session.remove(path_of(_PATH, name), owner=owner)

    @call
    async def recover(
        self, firewall_id: str, *, name: str | None = None, owner: str | None = None, idempotency_key: str | None = None
    ) -> ChangedFirewallShape:
        """After a database restore, add a firewall again with its id and the newest rules that hosts report."""
        path = target_of(path_of(_PATH, firewall_id, "recover"), {"owner": owner})
        return await self._session.once(ChangedFirewallShape, path, given(name=name), key=idempotency_key)

    @call
    async def preview(
        self,
        instance: str,
        *,
        allow: Sequence[str] | None = None,
        firewalls: Sequence[str] | None = None,
        ssh_host_only: bool | None = None,
    ) -> InboundChangeShape:
        """Return what is open on an instance now, and what would be after `instances.update` with these fields."""
        body = given(instance=instance, allow=allow, firewalls=firewalls, ssh_host_only=ssh_host_only)
        return parse(InboundChangeShape, await self._session.send("POST", "/v1/firewall-previews", body, safe=True))


def _rule_bodies(rules: _Rules) -> Iterable[dict[str, str]]:
    if isinstance(rules, Mapping):
        return [{"rule": rule, "description": description} for rule, description in rules.items()]
    texts = [rules] if isinstance(rules, str) else rules  # a single string would be split into letters
    return [{"rule": rule} for rule in texts]
