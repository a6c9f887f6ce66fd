"""Turn the claims of an account into a user's name and rights."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store.users import PREFIX, Rights
from bettercompute.text.quoting import shown

__all__ = ["ClaimRules"]

# ASCII only, so that no name looks like another in the audit log.
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@+'#|-]{0,99}")
_USUAL_NAME_CLAIMS: Final = ("email", "preferred_username", "upn")
_GROUPS_SHOWN_MAX: Final = 20
# Authentik reports every email address as unverified and cannot verify one, so the fix also offers another claim.
_UNVERIFIED_NAME_FIX: Final = (
    'verify it there, or have an administrator set name_claim = "preferred_username" in [oidc]'
)
_JSON_TYPES: Final = {str: "a string", bool: "a boolean", list: "a list", dict: "an object", type(None): "null"}


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimRules:
    """Which claims hold the name and the groups, and the rights of each group in the order of their precedence."""

    name_claim: str
    groups_claim: str
    roles: tuple[tuple[str, Rights], ...]

    def is_complete(self, claims: Mapping[str, Any]) -> bool:
        """Return whether all claims that the rules read are present, including the optional `email_verified`."""
        return self.is_enough(claims) and (self.name_claim != "email" or "email_verified" in claims)

    def is_enough(self, claims: Mapping[str, Any]) -> bool:
        """Return whether the claims that every sign-in needs are present."""
        needed = [self.name_claim, self.groups_claim]
        if self.groups_claim == "email":  # the address then gives rights, so it must be verified
            needed.append("email_verified")
        return all(_claim(claims, name) is not None for name in needed)

    def name(self, claims: Mapping[str, Any]) -> str:
        """Return the user's name. Raises `Refused` if the claim cannot be one."""
        name = _claim(claims, self.name_claim)
        if not (isinstance(name, str) and _NAME.fullmatch(name)):
            actual = "missing" if name is None else _text_or_type(name)
            raise refuse(
                Reason.ACCESS_DENIED,
                f"the claim {self.name_claim} of your account is {actual}, and a name is a string of 1 to 100 ASCII "
                "letters, digits and any of . _ @ + ' # | -: an administrator can change name_claim or scopes in "
                "[oidc]",
            )
        # Entra ID never sends `email_verified`. An unchecked address is acceptable as a name, which gives no rights.
        if self.name_claim == "email" and "email_verified" in claims:
            _check_verified(claims, fix=_UNVERIFIED_NAME_FIX)
        return PREFIX + name.lower()

    def rights(self, claims: Mapping[str, Any]) -> Rights:
        """Return the rights of the first role whose group the account has. Raises `Refused` if there is none."""
        if self.groups_claim == "email":
            _check_verified(claims, fix="verify it there first")
        value = _claim(claims, self.groups_claim)
        groups = _groups(value)
        for group, rights in self.roles:
            if group in groups:
                return rights
        # No role matches, so the rest only words the refusal.
        # An issuer lists a claim in `_claim_names` if it was too large for the token and must be fetched separately.
        omitted_claims = claims.get("_claim_names")
        if unexpected := _unexpected_type(value):
            problem = f"the claim {self.groups_claim} is {unexpected}"
            fix = "set groups_claim in [oidc] to a string, a list of strings, or an object with the groups as keys"
        elif groups:
            more = ", ..." if len(groups) > _GROUPS_SHOWN_MAX else ""
            problem = f"the issuer sent {', '.join(map(shown, groups[:_GROUPS_SHOWN_MAX]))}{more}"
            fix = "add you to a group, or one of these to [[oidc.roles]]"
        elif isinstance(omitted_claims, dict) and self.groups_claim in omitted_claims:
            problem, fix = "you have too many for a token", "make the issuer send only the groups of this application"
        else:
            problem = f"the issuer sent none in the claim {self.groups_claim}"
            fix = "add you to a group, or check groups_claim and scopes in [oidc]"
        raise refuse(
            Reason.ACCESS_DENIED, f"none of your groups has a role here: {problem}. An administrator can {fix}"
        )


def possible_names(claims: Mapping[str, Any]) -> set[str]:
    """Return the names that the account would have under each usual `name_claim`, verified or not."""
    values = (claims.get(claim) for claim in _USUAL_NAME_CLAIMS)
    return {PREFIX + value.lower() for value in values if isinstance(value, str) and _NAME.fullmatch(value)}


def denies_verification(claims: Mapping[str, Any]) -> bool:
    """Return whether `email_verified` has a value, and one that does not confirm the address."""
    return claims.get("email_verified") not in (True, "true", None)


def type_of(value: object) -> str:
    """Return the JSON type of a claim, with its article."""
    return _JSON_TYPES.get(type(value), "a number")


def _text_or_type(value: object) -> str:
    return shown(value) if isinstance(value, str) else type_of(value)


def _is_granted(grant: object) -> bool:
    """Return whether a group's value in an object means membership. `{"admin": false}` must not make an admin."""
    if grant == {}:  # the only empty value that counts
        return True
    return bool(grant) and str(grant).lower() != "false"


def _groups(value: object) -> list[str]:
    if isinstance(value, dict):
        # Zitadel has the roles as keys.
        return [group for group, grant in value.items() if _is_granted(grant)]
    # Some issuers send a single group without a list around it. A group's name may have spaces and commas.
    return [group for group in (value if isinstance(value, list) else [value]) if isinstance(group, str)]


def _unexpected_type(groups: object) -> str:
    """Describe the JSON type of a groups claim if it is not supported. Otherwise return an empty string."""
    if isinstance(groups, list):
        return next((f"a list with {type_of(group)} in it" for group in groups if not isinstance(group, str)), "")
    return "" if groups is None or isinstance(groups, str | dict) else type_of(groups)


def _claim(claims: Mapping[str, Any], name: str) -> Any:
    """Return a claim by its name, or a nested claim by a path such as `realm_access.roles`.

    The path is not simply split at dots, because a claim's name can contain dots, as a URL does.
    """
    if name in claims:
        return claims[name]
    for outer, inner in claims.items():
        if isinstance(inner, dict) and name.startswith(f"{outer}."):
            return _claim(inner, name.removeprefix(f"{outer}."))
    return None


def _check_verified(claims: Mapping[str, Any], *, fix: str) -> None:
    verified = claims.get("email_verified")
    if verified not in (True, False, "true", "false", None):  # some issuers send a string
        sent = _text_or_type(verified)
        raise refuse(
            Reason.ACCESS_DENIED,
            f"the claim email_verified of your account is {sent}: an administrator can make the issuer send a boolean",
        )
    if verified not in (True, "true"):
        raise refuse(
            Reason.ACCESS_DENIED,
            f"the issuer has not verified your address {shown(claims.get('email'))}: {fix}",
        )
