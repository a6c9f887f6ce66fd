"""Build single sign-on from the section `[oidc]` of the configuration."""

from __future__ import annotations

from pathlib import Path

from bettercompute.server.config import OidcRole, OidcSection
from bettercompute.services.context import ServiceContext
from bettercompute.services.oidc.claims import ClaimRules
from bettercompute.services.oidc.flows import OidcSettings, SingleSignOn
from bettercompute.services.oidc.issuer import Client
from bettercompute.store.api_tokens import DEFAULT_LOGINS, Login
from bettercompute.store.users import Rights
from bettercompute.system import environment

__all__ = ["single_sign_on"]


def single_sign_on(section: OidcSection, context: ServiceContext) -> SingleSignOn | None:
    """Return the flows of the configured issuer, without asking it anything. None: there is no issuer."""
    if not section.issuer:
        return None
    client = Client(client_id=section.client_id, secret_file=_path(section.client_secret_file))
    device_client = Client(client_id=section.device_client_id, secret_file=_path(section.device_client_secret_file))
    settings = OidcSettings(
        issuer=section.issuer,
        client=client,
        device_client=device_client if section.device_client_id else client,
        scopes=tuple(section.scopes),
        rules=ClaimRules(
            name_claim=section.name_claim,
            groups_claim=section.groups_claim,
            roles=tuple((role.group, _rights(role)) for role in section.roles),
        ),
        ca_file=_path(section.ca_file),
    )
    return SingleSignOn(context, settings, environment=environment())


def _rights(role: OidcRole) -> Rights:
    login = DEFAULT_LOGINS[role.role] if role.login is None else Login[role.login.upper()]
    return Rights(role=role.role, login=login, label_scope=role.labels or None)


def _path(text: str) -> Path | None:
    return Path(text) if text else None
