"""Record a command's hardware queries on a tape, and pack the tapes into its result. Secrets are masked.

A tape holds each query with the hardware's answer, so that it can be replayed. Verdicts are the conclusions that the
code drew from the answers. A survey is a recording of the host's hardware, made before a check. The context
variable `CURRENT` holds the running task's tape, on which `_record_replay` records.
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, Final, cast

import structlog
from google.protobuf.json_format import MessageToDict

import bettercompute
from bettercompute.daemon.handlers import HandlerCancelled, HandlerContext, HandlerFailed
from bettercompute.daemon.handlers._record_replay import recording_program_runner
from bettercompute.daemon.recording.query_recorder import CURRENT, QueryRecorder
from bettercompute.protocol import limits, messages
from bettercompute.protocol.kinds import KINDS, encode_result

__all__: list[str] = []

_log = structlog.get_logger("bcd.recording")

# A recording may fill three quarters of a command's result. The rest is for the result's other fields.
_PACKED_BYTES_MAX: Final = limits.MAX_COMMAND_BODY_BYTES * 3 // 4


class RecordingStep:
    """One step of a recording: its input, its hardware queries and its conclusions."""

    def __init__(
        self, name: str, payload: messages.ProtoMessage | None = None, tape: QueryRecorder | None = None
    ) -> None:
        self.tape = tape or QueryRecorder()
        self.verdicts: dict[str, Any] = {}
        self._name = name
        self._payload = {} if payload is None else MessageToDict(payload, preserving_proto_field_name=True)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Record within the block, and store its success or failure in `verdicts`."""
        token = CURRENT.set(self.tape)
        try:
            yield
            self.verdicts["failure"] = ""
        except HandlerFailed as failure:
            self.verdicts |= {"failure": failure.reason, "message": failure.message}
            raise
        except HandlerCancelled:
            raise
        except Exception as error:  # noqa: BLE001 - hardware that breaks our code is the most worth recording
            _log.exception("a recorded check raised an unexpected error")
            self.verdicts |= {"failure": "handler-fault", "message": f"{type(error).__name__}: {error}"}
            raise HandlerFailed("handler-fault", self.verdicts["message"]) from None
        finally:
            CURRENT.reset(token)

    def document(self) -> dict[str, Any]:
        """Return the step as JSON values. `left_out` counts the answers that are missing from it."""
        values = {"payload": self._payload, "verdicts": self.verdicts, "answers": self.tape.answers()}
        return {
            "name": self._name,
            "bcd": bettercompute.__version__,
            "left_out": len(self.tape.lacking),
            "identifiers": sorted(self.tape.identifiers.copy()),
            **self.tape.secrets.json(values, only_secrets=True),
        }


def recording_context(context: HandlerContext, *, folder: Path = Path("/")) -> HandlerContext:
    """Wrap the context, so that this task's tape records its programs and knows which secrets to mask."""
    tape = CURRENT.get()
    return context if tape is None else cast("HandlerContext", _TapedContext(context, tape, folder))


class _TapedContext:
    def __init__(self, context: HandlerContext, tape: QueryRecorder, folder: Path) -> None:
        self._context, self._tape = context, tape
        self.run_program = recording_program_runner(context.run_program, folder=folder)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def secret(self, ref: str) -> bytes:
        value = await self._context.secret(ref)
        self._tape.secrets.add_secret(value.decode(errors="replace"))
        return value


@contextlib.asynccontextmanager
async def record_check_after_survey(
    survey: RecordingStep, check: RecordingStep, context: HandlerContext, result: Any
) -> AsyncIterator[None]:
    """Record a check within the block. `result` gets the recording, however the check ends."""
    # If the command is cancelled or times out, its result still has the survey.
    result.recording = await asyncio.to_thread(pack_recording, survey)
    context.keep_result(encode_result(KINDS[context.kind], result))
    try:
        with check.running():
            yield
    finally:
        result.recording = await asyncio.to_thread(pack_recording, survey, check)


def message_to_full_dict(message: messages.ProtoMessage) -> dict[str, Any]:
    """Return a message with its empty fields too, so that a replay notices when one gets a value."""
    return MessageToDict(message, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)


def pack_recording(*steps: RecordingStep) -> bytes:
    """Return the steps as gzipped JSON, without the longest answers if it would not fit into a result. It blocks."""
    documents = [step.document() for step in steps]
    while len(data := gzip.compress(json.dumps(documents).encode(), mtime=0)) > _PACKED_BYTES_MAX:
        sizes = [
            (len(json.dumps(answer)), index, question)
            for index, document in enumerate(documents)
            for question, answer in document["answers"].items()
        ]
        if not sizes:  # too large even without any answer
            return gzip.compress(
                json.dumps([document | {"verdicts": {}, "identifiers": []} for document in documents]).encode()
            )
        # Drop the longest 5% of the answers, and try again.
        for _, index, question in sorted(sizes, reverse=True)[: len(sizes) // 20 + 1]:
            del documents[index]["answers"][question]
            documents[index]["left_out"] += 1
    return data
