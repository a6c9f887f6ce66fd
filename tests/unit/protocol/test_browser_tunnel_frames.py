"""The browser's codec of tunnel frames, run by Deno, against the generated code."""

import json
import random
import subprocess
import sysconfig
from pathlib import Path

from bettercompute.console.app import WEB
from bettercompute.protocol.messages import TunnelFrame

DENO = Path(sysconfig.get_path("scripts")) / "deno"
LENGTHS = (1, 125, 126, 127, 128, 16_383, 16_384, 65_536)
DECODE = "(bytes) => codec.decodeFrame(Uint8Array.from(bytes))"


def mapped(function: str, cases: list) -> list:
    """Return what a JavaScript function makes of each case, or the name of its error. Bytes are lists."""
    script = f"""
      import * as codec from "{(WEB / "tunnel_frames.js").as_uri()}";
      const cases = await new Response(Deno.stdin.readable).json();
      const results = cases.map((one) => {{ try {{ return ({function})(one) }} catch ({{ name }}) {{ return name }} }});
      console.log(JSON.stringify(results, (_, value) => value instanceof Uint8Array ? [...value] : value));
    """
    return json.loads(subprocess.check_output([DENO, "eval", script], input=json.dumps(cases).encode(), timeout=120))


def wire(**fields) -> list[int]:
    return list(TunnelFrame(**fields).SerializeToString())


def test_it_writes_the_same_bytes() -> None:
    dice = random.Random(1)
    pieces = [list(dice.randbytes(length)) for length in LENGTHS]
    assert mapped("codec.encodeData", pieces) == [wire(data={"data": bytes(piece)}) for piece in pieces]
    sizes = [{"rows": dice.randint(1, 300), "columns": dice.randint(1, 65_535)} for _ in range(200)]
    assert mapped("codec.encodeResize", sizes) == [wire(resize=size) for size in sizes]


def test_it_reads_every_frame() -> None:
    dice = random.Random(2)
    cases = [([], {}), (wire(input_end={}), {"input_end": True}), (wire(opened={"tunnel_id": "t"}), {"opened": True})]
    for length in (0, *LENGTHS):
        piece = dice.randbytes(length)
        cases.append((wire(data={"data": piece, "channel": dice.randrange(2)}), {"data": list(piece)}))
    for code in (0, -1, 255, *(dice.randrange(-(2**31), 2**31) for _ in range(200))):
        closed = {"exit_code": code, "reason": dice.choice(["", "lost"]), "message": "ü木" * dice.randrange(50)}
        cases.append((wire(closed=closed), {"closed": closed}))
    assert mapped(DECODE, [message for message, _ in cases]) == [frame for _, frame in cases]


def test_damage_gives_a_frame_or_one_kind_of_error() -> None:
    dice = random.Random(3)
    whole = wire(closed={"exit_code": -1, "reason": "lost", "message": "why"})
    assert set(mapped(DECODE, [whole[:length] for length in range(1, len(whole))])) == {"RangeError"}
    damaged = [[dice.randrange(256) if dice.random() < 0.1 else byte for byte in whole] for _ in range(5_000)]
    assert {result for result in mapped(DECODE, damaged) if isinstance(result, str)} == {"RangeError"}
