"""`better-compute login` and `logout`: begin and end a session of a company account.

Login uses the OAuth device flow (RFC 8628). The session token is saved in the profile, the CLI's configuration file.
"""

from __future__ import annotations

import time
from typing import Any, Final

from bettercompute.api_access import profile
from bettercompute.cli import output
from bettercompute.cli.ca_file import chosen_ca_file
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.options import Api
from bettercompute.cli.times import dated
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.system import environment
from bettercompute.text.quoting import printable

__all__ = ["login", "logout"]

_ROUTE: Final = "/v1/sessions/oidc/device"
_SLOW_DOWN_S: Final = 5  # RFC 8628, section 3.5


def login(api: Api = None) -> None:
    """Sign in with your company account, and save the session in the profile. The browser may be on another machine."""
    output.run(lambda: _login(api))


def logout() -> None:
    """End the session that `login` has saved, and remove it from the profile."""
    output.run(_logout)


def _login(api: str | None) -> None:
    variables = environment()
    access = profile.find(variables, api=api)  # the API to sign in to, from the option, the environment or the profile
    saved = profile.saved(variables)  # only what the profile file has
    if saved.get("token") and saved.get("api") and not profile.is_for(saved, access.address):
        raise refuse(
            Reason.INVALID_CONFIG,
            f"the profile file {profile.file_path(variables)} holds a token for {saved['api']}: remove it, or set "
            "XDG_CONFIG_HOME to another folder for a second profile",
        )
    ca_file = chosen_ca_file()
    client = ApiClient(address=access.address, token="", ca_file=ca_file or access.ca_file)
    authorization = client.post(_ROUTE, {})
    output.note(f"To sign in to {client.address}, open this address in any browser:")
    output.console.print(printable(authorization["url"]), markup=False, soft_wrap=True)
    output.note(f"Enter or confirm the code {printable(authorization['user_code'])}. Waiting...")
    session = _wait(client, authorization)
    changes = {"api": client.address, "session": session["token"]}
    profile.save(variables, changes | ({"ca_file": str(ca_file.resolve())} if ca_file else {}))
    output.console.print(f"signed in as {session['name']} until {dated(session['expires_at'])}", markup=False)
    if variables.get("BETTER_COMPUTE_TOKEN"):
        output.note("BETTER_COMPUTE_TOKEN is set, and commands use it instead of this session: unset it")


def _wait(client: ApiClient, authorization: Any) -> Any:
    """Poll until the user has signed in with the browser, and return the session."""
    interval_s = authorization["interval_s"]
    deadline_s = time.monotonic() + authorization["expires_in_s"]
    while time.monotonic() < deadline_s:
        time.sleep(interval_s)
        try:
            answer = client.post(
                _ROUTE, {"device_code": authorization["device_code"], "verifier": authorization["verifier"]}
            )
        except (Refused, Unavailable) as error:
            if isinstance(error, Refused) and error.reason != Reason.RATE_LIMITED:
                raise
            output.note(f"{error.message}; still waiting")
            answer = {"waiting": "slow_down"}
        if "waiting" not in answer:
            return answer
        if answer["waiting"] == "slow_down":
            interval_s += _SLOW_DOWN_S
    raise refuse(Reason.TOKEN_EXPIRED, "the code has expired: run `better-compute login` again")


def _logout() -> None:
    variables = environment()
    saved = profile.saved(variables)
    if not saved.get("session"):
        output.note("you are not signed in")
        return
    # Send the session token only to the API that issued it, even if an environment variable names another API.
    access = profile.find({**variables, "BETTER_COMPUTE_TOKEN": ""}, api=saved.get("api"))
    client = ApiClient(address=access.address, token=saved["session"], ca_file=access.ca_file)
    try:
        client.delete(path_of("sessions", client.get("/v1/me")["session_id"]))
    except Refused as error:
        if error.reason != Reason.UNAUTHENTICATED:  # an unauthenticated session has already ended
            raise
    except Unavailable as error:
        raise Unavailable(f"the session is forgotten here, but stays valid until it expires: {error.message}") from None
    finally:
        profile.save(variables, {"session": ""})
    output.console.print("signed out")
