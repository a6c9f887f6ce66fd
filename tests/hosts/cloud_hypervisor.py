"""A stand-in for the program cloud-hypervisor, which no distribution of ours packages and which cannot emulate.

It follows the source of version 52 in what a caller can see: its options, the REST API with its status codes and
errors, its events, the serial mode `Tty`, the locks on disks, and when it exits. Its guest echoes keys, some of
which do more, and counts its boots in a file beside its first disk.

The first argument is a folder for notes: each request goes to `requests`, and the process id to `pid-DISK`. If that
folder has an `openapi.json`, each request and answer is checked against it, and what differs goes to `violations`.
The second argument is the process id of the test, with which the stand-in ends.
"""

import fcntl
import json
import os
import runpy
import select
import signal
import socket
import sys
from pathlib import Path

POWER_OFF, PANIC, FLOOD, REBOOT, DEVICE_FAILS, KDUMP, HANG = b"O", b"P", b"F", b"R", b"D", b"K", b"H"
FLOOD_BYTES = 1 << 20
_TYPES = {"object": dict, "array": list, "string": str, "integer": int, "boolean": bool}


def differences(document, schema, value, where):
    """Yield how a value differs from its schema. Unlike in OpenAPI, a field that is not listed is an error.

    So is a deprecated one, except `uuid`, whose successor version 52 lacks.
    """
    if "$ref" in schema:
        schema = document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    if type(value) is not _TYPES[schema["type"]]:
        yield f"{where} is no {schema['type']}"
    elif isinstance(value, dict):
        yield from (f"{where} lacks {name}" for name in schema.get("required", ()) if name not in value)
        for name, item in value.items():
            if (inner := schema.get("properties", {}).get(name)) is None or (
                inner.get("deprecated") and name != "uuid"
            ):
                yield f"{where}.{name} is unknown or deprecated"
            else:
                yield from differences(document, inner, item, f"{where}.{name}")
    elif isinstance(value, list):
        for item in value:
            yield from differences(document, schema["items"], item, f"{where}[]")
    elif value not in schema.get("enum", [value]) or value < schema.get("minimum", value):
        yield f"{where} cannot be {value!r}"


def violations(document, method, name, body, status, answer):
    if (operation := document["paths"].get(f"/{name}", {}).get(method.lower())) is None:
        yield f"{method} {name} is unknown"
        return
    # The document lists 500 for few operations, although the program answers it for any error but a missing VM.
    if (response := operation["responses"].get(str(status))) is None and status != 500:
        yield f"{name} does not answer {status}"
    for described, value in ((operation.get("requestBody"), body), (response, answer if status < 400 else None)):
        if content := (described or {}).get("content"):
            yield from differences(document, content["application/json"]["schema"], value, name)
        elif value is not None:
            yield f"{name} has no such body"


class Refusal(Exception):
    pass


class Hypervisor:
    def __init__(self, notes, *, events, stays):
        self.notes, self.events, self.stays = notes, events, stays
        self.config, self.disks, self.running, self.exits = None, [], False, False

    def event(self, source, name, **properties):
        event = {"timestamp": {"secs": 0, "nanos": 1}, "source": source, "event": name}
        os.write(self.events, json.dumps(event | {"properties": properties or None}, indent=2).encode())
        os.write(self.events, b"\n\n")

    def note(self, name, text):
        with (self.notes / name).open("a") as file:
            file.write(f"{text}\n")

    def serve(self, connection):
        """Answer one request. The connection is kept alive, so a client must go by Content-Length."""
        with connection.makefile("rb") as request:
            if not (first := request.readline().decode()):
                return False
            method, path, _ = first.split()
            headers = dict(line.decode().lower().strip().split(": ") for line in iter(request.readline, b"\r\n"))
            body = json.loads(request.read(int(headers.get("content-length", 0))) or "null")
        name = path.removeprefix("/api/v1/")
        self.note("requests", json.dumps([name, body]))
        try:
            answer = self.handle(method, name, body)
            status = 204 if answer is None else 200
        except Refusal as refusal:
            status, answer = refusal.args[0], ["Error from API", *refusal.args[1:]]
        if (document := self.notes / "openapi.json").exists():
            self.note("checked", name)
            for violation in violations(json.loads(document.read_bytes()), method, name, body, status, answer):
                self.note("violations", violation)
        data = b"" if answer is None else json.dumps(answer).encode()
        length = f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n" if data else ""
        head = f"HTTP/1.1 {status} \r\nServer: Cloud Hypervisor API\r\nConnection: keep-alive\r\n{length}\r\n"
        connection.sendall(head.encode() + data)
        return True

    def handle(self, method, name, body):
        match method, name:
            case "PUT", "vmm.shutdown":
                self.exit()
            case "PUT", "vm.create":
                if self.config is not None:
                    raise Refusal(500, "The VM could not be created", "VM is already created")
                if body.get("landlock_enable") and (self.notes / "old-kernel").exists():
                    raise Refusal(500, "The VM could not be created", "Error applying landlock")
                self.config = body
            case ("PUT", "vm.boot") | ("GET", "vm.info") if self.config is None:
                raise Refusal(404, "VM is not created")
            case "PUT", "vm.boot":
                self.boot()
            case "GET", "vm.info":
                return {"config": self.config, "state": "Running" if self.running else "Created"}
            case "PUT", "vm.power-button" | "vm.shutdown" if not self.running:
                raise Refusal(500, "VM is not running")
            case "PUT", "vm.power-button":
                self.turn_off()
            case "PUT", "vm.shutdown":
                self.shut_down()
            case _:
                raise Refusal(404, "Not Found")
        return None

    def boot(self):
        if self.running:
            raise Refusal(500, "The VM could not boot", "VM is already created")
        self.event("vm", "booting")
        try:
            Path(self.config["payload"]["firmware"]).stat()
            for disk in self.config["disks"]:
                self.disks.append(file := Path(disk["path"]).open("rb" if disk["readonly"] else "r+b"))  # noqa: SIM115
                fcntl.lockf(file, fcntl.LOCK_NB | (fcntl.LOCK_SH if disk["readonly"] else fcntl.LOCK_EX))
                if (disk["image_type"] == "Qcow2") != (file.read(4) == b"QFI\xfb"):
                    raise Refusal(500, "The VM could not boot", "Disk image type does not match expected type")
        except OSError as error:
            raise Refusal(500, "The VM could not boot", f"{error.strerror} (os error {error.errno})") from None
        (self.notes / f"pid-{Path(self.config['disks'][0]['path']).parent.name}").write_text(str(os.getpid()))
        self.running = True
        self.event("vm", "booted")
        self.greet()

    def greet(self):
        with Path(f"{self.config['disks'][0]['path']}.boots").open("ab") as boots:
            boots.write(b".")
            self.write(b"boot %d\r\n" % boots.tell())

    def write(self, data):
        if self.config.get("serial", {}).get("mode") == "Tty":
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()

    def shut_down(self):
        if self.running:
            self.running = False
            while self.disks:
                self.disks.pop().close()
            self.event("vm", "shutdown")

    def turn_off(self):
        if self.stays:
            self.shut_down()
        else:
            self.exit()

    def exit(self):
        """A request, a signal and a device that fails all end it in this way, with the status 0."""
        self.shut_down()
        self.event("vm", "deleted")
        self.event("vmm", "shutdown")
        self.exits = True

    def key(self, key):
        self.write(key * (FLOOD_BYTES if key == FLOOD else 1))
        if key == POWER_OFF:
            self.turn_off()
        elif key in (PANIC, KDUMP) and self.config.get("pvpanic"):
            self.event("guest", "panic", event="panic" if key == PANIC else "crash_loaded")
        elif key == REBOOT:
            self.event("vm", "rebooting")
            self.event("vm", "rebooted")
            self.greet()
        elif key == DEVICE_FAILS:
            sys.stderr.write("cloud-hypervisor: 1.5s: <_disk0_q0> ERROR: Error running worker\n")
            self.exit()
        elif key == HANG:
            select.select([TEST], [], [])


def main(notes, arguments):
    if (notes / "old").exists():
        sys.stderr.write("error: unexpected argument '--no-shutdown' found\n")
        sys.exit(2)
    descriptors = {
        option: int(arguments[arguments.index(option) + 1].removeprefix("fd="))
        for option in ("--api-socket", "--event-monitor")
    }
    api = socket.socket(fileno=descriptors["--api-socket"])
    hypervisor = Hypervisor(notes, events=descriptors["--event-monitor"], stays="--no-shutdown" in arguments)
    signal.signal(signal.SIGTERM, lambda *_: (hypervisor.exit(), sys.exit()))
    hypervisor.event("vmm", "starting")
    connections = []
    while not hypervisor.exits:
        keyboard = [0] if hypervisor.running and os.isatty(0) else []
        ready = select.select([TEST, *keyboard, *connections, api], [], [])[0][0]
        if ready is api:
            connections.append(api.accept()[0])
        elif ready in connections:
            if not hypervisor.serve(ready):
                connections.remove(ready)
                ready.close()
        elif ready == 0:
            hypervisor.key(os.read(0, 1))
        else:
            return


if __name__ == "__main__":
    TEST = runpy.run_path(f"{os.path.dirname(__file__)}/../pidfds.py")["pidfd_open"](int(sys.argv[2]))  # noqa: PTH120
    main(Path(sys.argv[1]), sys.argv[3:])
