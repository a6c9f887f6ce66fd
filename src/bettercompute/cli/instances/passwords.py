"""`better-compute instances password`, and the password that a rescue prints."""

from __future__ import annotations

from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances import options, system_notes
from bettercompute.cli.instances.changes import change_each_and_wait
from bettercompute.cli.instances.guest_files import read_password
from bettercompute.cli.instances.options import Instance, Wait, drop_unset_fields
from bettercompute.cli.options import Api, Json
from bettercompute.cli.waiting import deadline, poll_until, sleep_until_operation_ends

__all__: list[str] = []

_GUEST_AGENT_WAIT_MS: Final = 90_000


def password(
    instance: Instance,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    password_file: options.PasswordFile = None,
    user: Annotated[
        str | None, typer.Option(metavar="NAME", help="The account. Default: root, or Administrator on Windows.")
    ] = None,
) -> None:
    """Set a new password in the guest. A random one is printed once.

    cloud-init sets root's password, for which the instance restarts. On Windows, in an instance without cloud-init,
    and for other users, the guest agent sets it at once, and the command waits for its answer.

    \b
    Examples:
      better-compute instances password web-1 --wait 2m
      better-compute instances password desk --user alice
    """
    request = drop_unset_fields({"password": read_password(password_file, option="--password-file"), "user": user})
    request_and_print_password(ApiClient.from_environment(api), instance, "password", request, wait_ms=wait, json=json)


def request_and_print_password(
    client: ApiClient, instance: str, action: str, request: dict[str, Any], *, wait_ms: int | None, json: bool
) -> None:
    """Send a request that sets a password, and print the new password unless the user chose it."""
    answer = client.post(path_of("instances", instance, action), request)
    # Only a rescue names an image, which may come with licence fees.
    if "image" in request:
        system_notes.print_instance_notes(client, [answer])
    is_chosen_by_user = "password" in request
    user = answer.get("user") or "root"
    # The API returns a random password only once, so the client's retry of this request gets None.
    if answer["password"] is None and not is_chosen_by_user:
        output.fail("the answer with the password was lost on its way, and it is not stored: run the command again")
    password_line = (
        ""
        if json or is_chosen_by_user
        else f"password of {output.one_line(user)}, shown only once: {answer['password']}"
    )
    # Unless the guest agent sets the password, cloud-init does, and the instance restarts for that.
    if not answer.get("password_by_agent"):
        if password_line:  # before the wait, which may fail or be interrupted
            output.console.print(password_line)
        # The request has been sent, so this only waits and prints.
        change_each_and_wait(client, [instance], lambda _: answer, wanted=["running"], wait_ms=wait_ms, json=json)
        return
    path = path_of("operations", answer["operation_id"])
    until_s = deadline(wait_ms or _GUEST_AGENT_WAIT_MS)
    sleep = sleep_until_operation_ends(client, answer["operation_id"])
    operation = poll_until(
        lambda: client.get(path), lambda latest: latest["state"] != "running", until_s=until_s, sleep=sleep
    )
    # Print the password if it may work. After the failure "password-unknown", the guest has the old or the new one.
    if operation["state"] != "failed" or operation["reason"] == "password-unknown":
        if json:
            output.print_json(answer)
        else:
            output.console.print(password_line or f"{answer['name']}: the password of {output.one_line(user)} was sent")
    if operation["state"] != "succeeded":
        waiting = "the host has not answered, and may still set the password within five minutes"
        output.fail(f"{answer['name']}: {output.one_line(operation['message']) or waiting}")
