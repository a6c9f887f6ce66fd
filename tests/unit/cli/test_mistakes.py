"""A user's mistake is one sentence on standard error and an exit code, whatever part of the machine refuses."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from bettercompute.cli import bcd
from bettercompute.cli.application import app

RUNNER = CliRunner()
NOBODY = ("--api", "http://127.0.0.1:1")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("pki", "init", "--dir", "/proc/none/q"), "/proc"),
        (("pki", "init", "--dir", "{file}"), "{file}"),
        (("nodes", "list", "--api", "http://[::1"), "is not a URL"),
        (("nodes", "list", *NOBODY), "did not answer"),
        (("nodes", "list", *NOBODY), "systemctl status better-compute"),
        (("nodes", "show", "..", *NOBODY), "is not an id"),
        (("run", "inventory.refresh", *NOBODY), "name the nodes"),
        (("run", "inventory.refresh", "--all", "--payload", "[]", *NOBODY), "a JSON object"),
        (("run", "inventory.refresh", "--all", "--payload", "{", *NOBODY), "write a JSON object, or @FILE"),
        (("run", "inventory.refresh", "--all", "--payload", "[" * 5_000, *NOBODY), "--payload: "),
        (
            ("run", "inventory.refresh", "--all", "--payload", "@/dev/zero", *NOBODY),
            "is larger than",
        ),
        (("run", "inventory.refresh", "--all", "--payload", "@{file}/x", *NOBODY), "{file}/x cannot be read: Not a"),
        (("serve", "--role", "king"), "one of api, gateway, worker"),
        (("serve", "--config", "{file}"), "invalid"),
        (("serve", "--config", "{folder}"), "cannot be read: Is a directory; name the right file with --config"),
        (("db", "status", "--config", "{bogus}"), "database.dsn"),
        (("db", "status", "--config", "{empty}"), "{folder}/none/postgres contains no embedded database"),
        (("db", "roles", "--config", "{empty}"), "{folder}/none/postgres contains no embedded database"),
        (("dev", "--dir", "{file}"), "{file}"),
    ],
)
def test_one_sentence_and_a_code(tmp_path: Path, arguments: tuple[str, ...], says: str) -> None:
    file, bogus = tmp_path / "file", tmp_path / "bogus.toml"
    file.write_text("not = [toml")
    bogus.write_text('[database]\ndsn = "bogus"\n')
    empty = tmp_path / "empty.toml"
    empty.write_text(f'state_dir = "{tmp_path}/none"\n')
    fill = {"{file}": str(file), "{bogus}": str(bogus), "{empty}": str(empty), "{folder}": str(tmp_path)}
    filled = [_filled(part, fill) for part in arguments]
    done = RUNNER.invoke(app, filled, env={"BETTER_COMPUTE_TOKEN": "", "BETTER_COMPUTE_API": ""})
    assert done.exit_code in {1, 2, 3}
    assert done.exception is None or isinstance(done.exception, SystemExit)
    assert done.stderr.startswith("error: ")
    assert _filled(says, fill).lower() in done.stderr.lower()
    assert done.stderr.count("\n") <= 2
    assert not (tmp_path / "none").exists()


def _filled(text: str, fill: dict[str, str]) -> str:
    for name, value in fill.items():
        text = text.replace(name, value)
    return text


@pytest.mark.parametrize("where", ["a full disk", "nobody who reads", "closed"])
@pytest.mark.parametrize(
    "program",
    [
        "from bettercompute.cli import output; output.guard(lambda: output.print_facts({'node': 'n1'}))",
        "from bettercompute.cli import bcd; bcd._print_facts({'node': 'n1'})",
    ],
    ids=["better-compute", "bcd"],
)
def test_results_that_cannot_be_written_are_no_traceback(program: str, where: str) -> None:
    reader, nobody = os.pipe()
    os.close(reader)
    closed = ["bash", "-c", 'exec "$0" "$@" >&-'] if where == "closed" else []
    command = [*closed, sys.executable, "-c", program]
    with Path("/dev/full").open("w") as full:
        done = subprocess.run(
            command,
            stdout=full if where == "a full disk" else nobody,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
            timeout=60,
        )
    os.close(nobody)
    full_says = "error: the results cannot be written: No space left on device\n"
    assert done.stderr == (full_says if where == "a full disk" else "")
    assert done.returncode == (0 if where == "closed" else 1)


@pytest.mark.parametrize("ending", ["KeyboardInterrupt", "ValueError"])
def test_an_interrupt_while_commands_are_imported_is_silent_and_nothing_else_is(ending: str) -> None:
    program = f"import bettercompute.cli; raise {ending}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=60)
    interrupted = ending == "KeyboardInterrupt"
    assert done.returncode == (-signal.SIGINT if interrupted else 1)
    assert ("Traceback" in done.stderr) is not interrupted


@pytest.mark.parametrize(
    ("typed", "says"),
    [
        ("nods list", "better-compute: there is no command nods; did you mean nodes?"),
        ("backup", "there is no command backup; did you mean instances backup or db backup?"),
        ("propose", "did you mean pki approvers propose?"),
        ("script web-1 df -h /", "a program and its options go after --"),
        ("script --all df -h", "a program and its options go after --"),
        ("forward web-1:27420", "did you mean `forward web-1 27420`?"),
        ("nodes lst", "better-compute nodes: there is no command lst; did you mean list?"),
        ("gateway pause", "better-compute gateway: there is no command pause; the commands are list, drain"),
        ("nodes list --jsn", "better-compute nodes list has no option --jsn: did you mean --json?"),
        ("--json nodes list", "options go after the command, as in `better-compute instances --help`"),
        ("nodes show", "better-compute nodes show: NODE_ID is missing; `better-compute nodes list` shows them"),
        ("nodes show a b", "better-compute nodes show: unexpected argument b"),
        ("nodes show a bct1_0123456789abcdef", "unexpected argument bct1_..."),
        ("run x n1", "unexpected argument n1; did you mean --node n1?"),
        ("run x --payload", "--payload needs a value"),
        ("spec get n --generation 0", "--generation: 0 is too small: at least 1"),
        ("spec get n --generation x", "--generation: 'x' is not a whole number"),
        ("run x --all --not-after 8d", "--not-after 8d is too long: at most 7d"),
        ("token create --ttl 5x", "--ttl '5x' is not a duration; write 90s, 5m"),
    ],
)
def test_a_mistyped_command_line_is_answered_with_the_likely_one(typed: str, says: str) -> None:
    done = RUNNER.invoke(app, typed.split(), env={"BETTER_COMPUTE_API": NOBODY[1]})
    assert done.exit_code == 2
    assert done.stderr.startswith("error: ")
    assert says in done.stderr
    assert done.stderr.count("\n") == 1


def test_a_group_without_a_command_shows_its_help() -> None:
    done = RUNNER.invoke(app, ["gateway"])
    assert done.exit_code == 2
    assert done.stderr.startswith("Usage: ")
    assert "drain" in done.stderr


@pytest.mark.parametrize(
    ("typed", "says"),
    [
        ("jion", "error: bcd: there is no command jion; did you mean join?"),
        ("journal chek", "error: bcd journal: there is no command chek; did you mean check?"),
        ("status --jsn", "error: bcd status: there is no option --jsn: did you mean --json?"),
        ("status bct1_0123456789abcdef", "error: bcd status: unexpected argument bct1_..."),
        ("status --config", "error: bcd status: --config needs a value"),
        ("", "error: bcd: COMMAND is missing"),
    ],
)
def test_bcd_answers_a_mistyped_command_line_likewise(
    typed: str, says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        bcd.run(typed.split())
    assert ended.value.code == 2
    told = capsys.readouterr().err
    assert told.startswith(says)
    assert told.count("\n") == 1


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("help", ""),
        ("script web-1 -h", "script"),
        ("script --selector a=b -h", "script"),
        ("help nodes", "nodes"),
        ("nodes help", "nodes"),
        ("help pki approvers sign", "pki approvers sign"),
        ("help exec n1 -- true", "exec"),
    ],
)
def test_help_is_also_a_command_and_runs_nothing(typed, meant):
    done = RUNNER.invoke(app, typed.split())
    assert (done.exit_code, done.stdout) == (0, RUNNER.invoke(app, [*meant.split(), "--help"]).stdout)
