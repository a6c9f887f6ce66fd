"""The command line loads what a command needs: imports were two thirds of the time that a command took."""

import json
import resource
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from typer.main import get_command

from bettercompute.cli.application import app
from bettercompute.cli.command_list import COMMANDS, help_text
from tests.unit.cli.tunnel_api import tunnel_api

# Each of them costs a command more than its own work.
HEAVY = {
    "asyncpg", "click", "cryptography", "fastapi", "google.protobuf", "httpx", "joserfc", "psutil", "pydantic",
    "pygments", "pyroute2", "rich", "structlog", "uvicorn", "uvloop",
}  # fmt: skip
LOADED = """
import sys
from {module} import main
sys.argv = {arguments!r}
try:
    main()
except SystemExit:
    pass
print("loaded", *sys.modules, file=sys.stderr)
"""


def loaded(*arguments: str, env=None, prints=None) -> set[str]:
    """Return the modules that a command line has loaded when it ends."""
    module = {"better-compute": "better_compute", "bcd": "bcd"}[arguments[0]]
    script = LOADED.format(module=f"bettercompute.cli.{module}", arguments=list(arguments))
    ended = subprocess.run(
        [sys.executable, "-c", script], input="", env=env, capture_output=True, text=True, timeout=60, check=True
    )
    assert prints in {None, ended.stdout}, ended.stderr
    return set(ended.stderr.rpartition("loaded ")[2].split())


@pytest.mark.parametrize("option", ["--help", "-h"])
def test_the_list_of_commands_needs_no_typer(option):
    modules = loaded("better-compute", option)
    assert "bettercompute.cli.better_compute" in modules
    assert modules & {*HEAVY, "argparse", "http.client", "inspect", "typer"} == set()


@pytest.mark.parametrize("columns", ["40", "60", "80", "200"])
def test_the_list_of_commands_is_the_help_that_typer_would_print(monkeypatch, capsys, columns):
    monkeypatch.setenv("COLUMNS", columns)
    app(["--help"], prog_name="better-compute", standalone_mode=False)
    assert help_text() == capsys.readouterr().out


def test_the_version_loads_no_heavy_part():
    assert loaded("better-compute", "--version") & HEAVY == set()


def test_a_listing_for_programs_loads_no_heavy_part():
    modules = loaded("better-compute", "nodes", "list", "--api", "http://127.0.0.1:1")
    assert "bettercompute.api_access.http_client" in modules
    assert modules & HEAVY == set()


def test_every_command_is_there_under_its_name():
    group = get_command(app)
    assert list(group.commands) == list(COMMANDS)
    assert [command.name for command in group.commands.values()] == list(COMMANDS)


def test_commands_that_start_without_typer_are_listed_as_themselves():
    group = get_command(app)
    for name in [name for name, late in COMMANDS.items() if late.light]:
        assert group.commands[name].help == COMMANDS[name].summary


def test_exec_loads_only_what_a_tunnel_needs():
    with tunnel_api() as api:
        modules = loaded("better-compute", "exec", "web-7", "--", "echo", "hi", env=api.environment, prints="hi\n")
    unused = {"difflib", "email", "http.client", "importlib.metadata", "shutil", "tomllib", "typer"}
    assert modules & {*HEAVY, *unused, "bettercompute.transport.calls", "bettercompute.transport.limits"} == set()


class FinishedScript(BaseHTTPRequestHandler):
    """Answers each request of `script` with one document, which has the fields of all responses."""

    def do_GET(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        command = {"id": "c", "node_id": "web-7", "state": "succeeded", "reason": "", "message": ""}
        command |= {"result": {"stdout": {"data": "aGkK"}}}
        batch = {"batch_id": "b", "commands": [command], "items": [command], "cursor": "", "without_session": []}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(command | batch | {"approvals_required": 0, "gives_up_after_ms": 1}).encode())

    do_POST = do_GET  # noqa: N815 - the base class looks for this name


def test_script_into_a_pipe_loads_neither_rich_nor_asyncio(tmp_path):
    with HTTPServer(("127.0.0.1", 0), FinishedScript) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            env = {"BETTER_COMPUTE_API": f"http://127.0.0.1:{server.server_port}", "HOME": str(tmp_path)}
            modules = loaded("better-compute", "script", "web-7", "--", "true", env=env, prints="hi\n")
        finally:
            server.shutdown()
    assert modules & {*HEAVY, "argparse", "asyncio", "importlib.metadata", "websockets"} == set()


def test_exec_starts_without_heavy_parts(record_property):
    address = ("--api", "http://127.0.0.1:1", "web-7", "--", "true")
    assert loaded("better-compute", "exec", *address) & {*HEAVY, "typer"} == set()

    def cpu_s(*command: str) -> float:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        subprocess.run([sys.executable, *command], capture_output=True, timeout=60, check=False)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    least = min(cpu_s("-c", "import asyncio, ssl") for _ in range(4))
    ours = min(cpu_s("-m", "bettercompute.cli.better_compute", "exec", *address) for _ in range(4))
    record_property("exec_to_bare_python", ours / least)
