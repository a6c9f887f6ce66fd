"""`--record FILE` of the checks: gather the recordings of their commands into one file that is safe to share.

A check, such as `machines check`, tests hardware by sending commands to nodes, and its verdicts are the test results.
Each command can return a recording: its questions to the hardware (file reads, library calls, BMC requests) with the
answers. A recording is a list of parts, each with its own answers and verdicts. This project's tests can replay the
file. See docs/internals/recordings.md.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import secrets
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import typer

import bettercompute
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.errors import BetterComputeError
from bettercompute.text.anonymizer import Anonymizer
from bettercompute.text.quantities import format_size

__all__: list[str] = []

FORMAT: Final = "better-compute recording"
VERSION: Final = 1
BYTES_MAX: Final = 64 << 20
# The limit for the unpacked recordings. It leaves space for the indentation and escapes that the file adds.
_UNPACKED_BYTES_MAX: Final = BYTES_MAX // 4
# A JSON object or list that is longer than this is split into lines.
_LINE_CHARACTERS_MAX: Final = 160


def _writable(path: Path | None) -> Path | None:
    """Refuse an unwritable path before the check, which may take hours."""
    if path is not None and (path.is_dir() or not os.access(path if path.exists() else path.parent, os.W_OK)):
        raise typer.BadParameter(f"{path} cannot be written: name a file in a folder that you may write to")
    return path


Record = Annotated[
    Path | None,
    typer.Option(
        "--record",
        metavar="FILE",
        callback=_writable,
        help="Write what the hardware was asked and has answered to this file, for a bug report. It has no secrets, "
        "and made-up serial numbers, addresses and names. Nothing is sent.",
    ),
]


def write(
    path: Path,
    client: ApiClient,
    *,
    check: str,
    commands: Iterable[Mapping[str, Any]],
    verdicts: object,
    names: Iterable[str] = (),
) -> None:
    """Write the recording of a check, and say what it holds. `verdicts` is what the check prints with `--json`."""
    parts = unpack_recordings(commands)
    customer_and_host_names: list[str] = []
    for listing, key in (("/v1/customers", "name"), ("/v1/capacity", "node_id")):
        with contextlib.suppress(BetterComputeError):  # the token may not list them
            customer_and_host_names += [item[key] for item in client.pages(listing)]
    text = render_recording(check=check, parts=parts, verdicts=verdicts, names=names, others=customer_and_host_names)
    path.write_text(text, encoding="ascii")
    questions = output.pluralize(sum(len(part["answers"]) for part in parts), "question")
    output.note(
        f"Wrote {path} ({format_size(len(text))}): the verdicts, and {questions} to the hardware with the answers."
    )
    if left_out := sum(part["left_out"] for part in parts):
        output.note(f"Left out for their size: {output.pluralize(left_out, 'answer')}.")
    output.note(
        "It keeps models, versions, sizes and error counts. Serial numbers, addresses and names are made up, and "
        "secrets are left out. Nothing was sent: read it before you share it."
    )


def render_recording(
    *,
    check: str,
    parts: list[dict[str, Any]],
    verdicts: object,
    names: Iterable[str] = (),
    others: Iterable[str] = (),
) -> str:
    """Return the text of a recording. `names` are those of the checked nodes, `others` of customers and hosts."""
    anonymizer = Anonymizer(secrets.token_bytes(32))
    recorded_identifiers = [value for part in parts for value in (part["node"], *part["identifiers"])]
    for identifier in (*names, *recorded_identifiers):
        anonymizer.add(identifier)
    anonymizer.learn([parts, verdicts])
    # A part's name, its version of `bcd` and its count of omitted answers identify nobody, and stay as they are.
    anonymized_parts = [
        {key: part[key] for key in ("name", "bcd", "left_out")}
        | anonymizer.json({key: part[key] for key in ("node", "payload", "verdicts", "answers")})
        for part in parts
    ]
    # Replace the names of customers and other hosts only in messages, since nothing else can contain them. Otherwise a
    # customer called `vendor` would change that word in file paths too, and the recording could not be replayed.
    message_anonymizer = Anonymizer(secrets.token_bytes(32))
    for name in others:
        message_anonymizer.add(name)
    recording = {"format": FORMAT, "version": VERSION, "better-compute": bettercompute.__version__, "check": check}
    # The user fills in `equipment` with the hardware's name before sharing the file.
    recording |= {"equipment": "", "verdicts": anonymizer.json(verdicts), "parts": anonymized_parts}
    return format_json(_anonymize_messages(recording, message_anonymizer))


def format_json(value: Any, indent: str = "") -> str:
    """Return JSON with one line for each question, and for each other value that is short.

    Only the outermost value has an empty `indent`, and only it ends with a newline.
    """
    text = json.dumps(value)
    inner_indent = f"{indent} "
    is_long = len(text) > _LINE_CHARACTERS_MAX
    if isinstance(value, dict) and is_long:
        lines = [f"{inner_indent}{json.dumps(key)}: {format_json(item, inner_indent)}" for key, item in value.items()]
        text = "{\n" + ",\n".join(lines) + f"\n{indent}}}"
    elif isinstance(value, list) and len(value) == 1:
        # The only item shares the lines of the brackets. Its indent must not be empty, as it is not the outermost.
        text = f"[{format_json(value[0], indent or ' ')}]"
    elif isinstance(value, list) and is_long:
        lines = [inner_indent + format_json(item, inner_indent) for item in value]
        text = "[\n" + ",\n".join(lines) + f"\n{indent}]"
    return text if indent else f"{text}\n"


def _anonymize_messages(value: Any, anonymizer: Anonymizer, parent_key: str = "") -> Any:
    """Anonymize the strings under the keys `message` and `summary`, at any depth."""
    if isinstance(value, dict):
        return {key: _anonymize_messages(item, anonymizer, key) for key, item in value.items()}
    if isinstance(value, list):
        return [_anonymize_messages(item, anonymizer, parent_key) for item in value]
    return anonymizer.known(value) if isinstance(value, str) and parent_key in {"message", "summary"} else value


def unpack_recordings(commands: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Unpack the commands' recordings, and report the missing ones."""
    parts = []
    free_bytes = _UNPACKED_BYTES_MAX
    for command in commands:
        node = command["node_id"]
        result = command.get("result") or {}
        # The result of a BMC command has its recording inside `contact`.
        if not (packed := result.get("contact", result).get("recording")):
            output.note(f"{node}: nothing was recorded, because {_why_not_recorded(command)}")
            continue
        try:
            # wbits=31 selects gzip. Unpack one byte more than fits, to detect a recording that is too large.
            data = zlib.decompressobj(wbits=31).decompress(base64.b64decode(packed), free_bytes + 1)
            if len(data) > free_bytes:
                output.note(
                    f"{node}: left out, because a recording has at most {format_size(BYTES_MAX)}: record it alone"
                )
                continue
            parts += [{"node": node, **part} for part in json.loads(data)]
            free_bytes -= len(data)
        except ValueError, TypeError, zlib.error:
            output.note(f"{node}: left out, because its recording is damaged: check it again")
    return parts


def _why_not_recorded(command: Mapping[str, Any]) -> str:
    has_ended = command["state"] in {"succeeded", "failed"}
    was_rejected = (command.get("reason") or "").startswith("rejected")
    if has_ended and not was_rejected:  # it ran, but the node ignored the request to record
        return "its bcd is too old to record: upgrade it"
    return f"{command['kind']} has not run to its end"
