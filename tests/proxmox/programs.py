"""Stand-ins for `qm`, `pvesm`, `pvesh`, `ha-manager` and Proxmox's Perl. Run as `programs.py FOLDER PROGRAM WORD...`.

They follow Proxmox's documentation, its source and its users' reports:

- Every call warns on standard error, as Perl does about a missing locale.
- `qm config` shows pending changes as made, unless it gets `--current`. They are applied when the VM stops.
- A lock refuses each change. So does a task that holds the configuration's file, as the cleanup after a stop does.
- `qm shutdown` fails after its timeout, and the guest may still shut down afterwards.
- A volume on LVM has no device while its VM is off.

They import only the standard library, because a test starts them hundreds of times. `node.py` has the other side.
"""

import contextlib
import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

LOCKS = ("backup", "clone", "create", "migrate", "rollback", "snapshot", "snapshot-delete", "suspending", "suspended")


class Failure(Exception):
    pass


@contextlib.contextmanager
def changing(folder):
    """Yield the node's state, and save it afterwards."""
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        state = json.loads((folder / "state.json").read_text())
        try:
            yield state
        finally:
            (folder / "state.new").write_text(json.dumps(state))
            (folder / "state.new").replace(folder / "state.json")


def volumes_of(state, vm):
    names = (value.split(",")[0] for value in vm["config"].values())
    return [state["volumes"][name] for name in names if name in state["volumes"]]


def switch(volume, *, active):
    device = Path(volume["path"])
    if volume["path"] != volume["file"] and active != device.is_symlink():
        device.symlink_to(volume["file"]) if active else device.unlink()


def monitor(vm, command):
    """Send a command to the VM's real QEMU. Return whether that runs."""
    with socket.socket(socket.AF_UNIX) as client, contextlib.suppress(OSError):
        client.connect(vm["monitor"])
        with client.makefile("rw") as stream:
            for name in ("qmp_capabilities", command):
                print(json.dumps({"execute": name}), file=stream, flush=True)
                if not any("return" in json.loads(line) for line in stream):
                    return False
        return True
    return False


def stop(state, vm):
    if vm["last_words"]:
        with Path(vm["last_words"]["file"]).open("r+b") as disk:
            disk.seek(vm["last_words"]["at"])
            disk.write(vm["last_words"]["text"].encode())
    vm.update(status="stopped", config=vm["config"] | vm["pending"], pending={}, busy_calls=1)
    for volume in volumes_of(state, vm):
        switch(volume, active=False)


def check_unlocked(vmid, vm):
    if vm["busy_calls"]:
        vm["busy_calls"] -= 1
        raise Failure(
            f"trying to acquire lock...\ncan't lock file '/var/lock/qemu-server/lock-{vmid}.conf' - got timeout"
        )
    if "lock" in vm["config"]:
        raise Failure(f"VM is locked ({vm['config']['lock']})")


def shut_down(state, vm, options):
    assert options.get("--forceStop", "0") == "0", "that cuts the power"
    if vm["status"] == "paused":
        raise Failure("VM is paused - cannot shutdown")
    if vm["qemu"]:
        until_s = time.monotonic() + int(options.get("--timeout", 60))
        monitor(vm, "system_powerdown")
        while monitor(vm, "query-status"):
            if time.monotonic() > until_s:
                raise Failure("VM quit/powerdown failed - got timeout")
            time.sleep(0.1)
    if vm["guest"] != "deaf" and vm["status"] == "running":
        stop(state, vm)
    if vm["guest"] != "obeys":
        raise Failure("VM quit/powerdown failed - got timeout")


def start(state, vmid, vm):
    if vm["status"] != "stopped":
        raise Failure(f"VM {vmid} already running")
    for volume in volumes_of(state, vm):
        switch(volume, active=True)
    if vm["qemu"]:
        subprocess.run([*vm["qemu"], "-daemonize", "-qmp", f"unix:{vm['monitor']},server=on,wait=off"], check=True)
    vm["status"] = "running"


def qm(state, verb, vmid, *words):
    options = dict(zip(words[::2], words[1::2], strict=True))
    vm = state["vms"].get(vmid)
    if vm is None:
        raise Failure(f"Configuration file 'nodes/pve1/qemu-server/{vmid}.conf' does not exist")
    if vm["qemu"] and vm["status"] == "running" and not monitor(vm, "query-status"):
        stop(state, vm)
    if verb == "config":
        config = vm["config"] | ({} if options.get("--current") == "1" else vm["pending"])
        return "".join(f"{key}: {value}\n" for key, value in sorted(config.items()))
    if verb == "status":
        return f"status: {vm['status']}\n"
    if verb == "listsnapshot":
        lines = [f"{name:<28}2031-01-05 10:00:00     no-description" for name in vm["snapshots"]]
        return "".join(f"{' ' * depth}`-> {line}\n" for depth, line in enumerate([*lines, "current   You are here!"]))
    if verb == "unlock":
        vm["config"].pop("lock", None)
        vm["busy_calls"] = 0
        return ""
    check_unlocked(vmid, vm)
    if verb == "set":
        if options.get("--lock", "migrate") not in LOCKS:
            raise Failure("400 Parameter verification failed.\nlock: value is not in the enumeration")
        vm["config"] |= {name.removeprefix("--"): value for name, value in options.items()}
        return f"update VM {vmid}: {' '.join(word.replace('--', '-') for word in words)}\n"
    if verb == "shutdown":
        assert vm["ha"] in (None, "ignored"), "the manager would cut the power"
        shut_down(state, vm, options)
    elif verb == "start":
        start(state, vmid, vm)
    else:
        raise Failure(f"ERROR: unknown command 'qm {verb}'")
    return ""


def volume_named(state, name):
    if name not in state["volumes"]:
        raise Failure(f"storage '{name.partition(':')[0]}' does not exist")
    return state["volumes"][name]


def pvesm(state, verb, name):
    assert verb == "path"
    return f"{volume_named(state, name)['path']}\n"


def pvesh(state, verb, path, *words):
    assert (verb, words[-2:]) == ("get", ("--output-format", "json"))
    if path == "/cluster/resources":
        own = [{"vmid": int(vmid), "type": "qemu", "node": "pve1"} for vmid in state["vms"]]
        return json.dumps([*own, *state["other_guests"]]) + "\n"
    if path.endswith("/status/current"):
        statuses = {f"pve1/qemu/{vmid}": vm["status"] for vmid, vm in state["vms"].items()}
        statuses |= {"{node}/{type}/{vmid}".format(**guest): guest["status"] for guest in state["other_guests"]}
        if (status := statuses[path.removeprefix("/nodes/").removesuffix("/status/current")]) is None:
            raise Failure("No route to host")
        return json.dumps({"status": status}) + "\n"
    vmid, _, rest = path.removeprefix("/nodes/localhost/qemu/").partition("/")
    vm = state["vms"][vmid]
    if rest == "agent/network-get-interfaces" and rest not in vm["answers"]:
        raise Failure("QEMU guest agent is not running")
    options = {"digest": "da39a3ee", **({"enable": 1} if vm["firewall"] else {})}
    answers = {"firewall/options": options, "firewall/rules": [], "firewall/ipset": []} | vm["answers"]
    return json.dumps(answers[rest]) + "\n"


def ha_manager(state, verb):
    assert verb == "config"
    managed = {vmid: vm["ha"] for vmid, vm in state["vms"].items() if vm["ha"] is not None}
    # An entry without a state is started.
    return "".join(
        f"vm:{vmid}\n\tmax_restart 2\n" + (wanted and f"\tstate {wanted}\n") + "\n" for vmid, wanted in managed.items()
    )


def perl(state, *words):
    *_, code, _, name = words
    assert "PVE::Storage::activate_volumes(" in code or "PVE::Storage::deactivate_volumes(" in code
    switch(volume_named(state, name), active="deactivate" not in code)
    return ""


PROGRAMS = {"qm": qm, "pvesm": pvesm, "pvesh": pvesh, "ha-manager": ha_manager, "perl": perl}


def due_faults(state, call):
    """Return the actions of the faults that have waited for this call. Each waits for several calls in turn."""
    actions = []
    for fault in state["faults"]:
        if fault["calls"] and call.startswith(fault["calls"][0]):
            del fault["calls"][0]
            actions += [] if fault["calls"] else [fault["action"]]
    return actions


def main(folder, program, *words):
    sys.stderr.write("perl: warning: Setting locale failed.\n")
    call, actions = " ".join((program, *words)), []
    try:
        with changing(Path(folder)) as state:
            state["calls"].append(call)
            actions = due_faults(state, call)
            if "fail" in actions or "kill before" in actions:
                raise Failure("ipcc_send_rec[1] failed: Connection refused")
            if "start" in actions:
                start(state, words[1], state["vms"][words[1]])
            sys.stdout.write(PROGRAMS[program](state, *words))
            if "lose the answer" in actions:
                raise Failure("got timeout")
    except Failure as failure:
        sys.stderr.write(f"{failure}\n")
        return 255
    finally:
        if {"kill before", "kill after"} & set(actions):
            os.kill(os.getppid(), signal.SIGKILL)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
