"""The gate: a wrapper that starts each program of a command or tunnel once the journal has recorded it.

`programs.py` runs this module in `python -I -S`. The gate waits on a socket for its launch order, which bcd sends
once the journal has the gate's process id. Then the gate sets the limits, switches to the user, enters the directory
and executes the program. If that works, the socket closes without an answer; otherwise the answer is the step that
failed, its errno and its path.

The gate is a separate program because `preexec_fn` is unsafe in a process with threads, and uvloop's subprocesses
cannot do these steps. It needs no memory once the program runs. It imports only modules that are written in C: `os` and
`signal`, which wrap `posix` and `_signal`, would double its cost.
"""

import _signal  # type: ignore[import-not-found]  # typeshed describes only `signal`
import errno
import marshal
import posix
import resource
import sys

# `os.defpath`
_DEFAULT_PATH = b"/bin:/usr/bin"


def main(control: int) -> None:
    """Carry out the launch order that arrives on the socket `control`."""
    posix.set_inheritable(control, False)
    pieces = []
    while piece := posix.read(control, 1 << 16):
        pieces.append(piece)
    try:
        order = marshal.loads(b"".join(pieces))  # noqa: S302 - it comes from our parent
    except (EOFError, ValueError, TypeError):
        return  # bcd has ended before the whole order was sent
    _reset_inherited_state()
    step = "terminal"
    try:
        if order["terminal"]:
            posix.login_tty(0)
        step = "user"
        if order["user"] is not None:
            _apply_login(*order["login_settings"])
            _switch_user(*order["user"])
        step = "directory"
        _enter_directory(order["directories"])
        step = "program"
        _execute(order["argv"], order["login"], order["environment"])
    except OSError as error:
        path = error.filename if isinstance(error.filename, bytes) else b""
        posix.write(control, marshal.dumps((step, error.errno, path)))


def _reset_inherited_state() -> None:
    """Reset what the program would inherit from the daemon: ignored signals, and protection from the OOM killer."""
    for number in _signal.valid_signals() - {_signal.SIGKILL, _signal.SIGSTOP}:
        _signal.signal(number, _signal.SIG_DFL)
    _signal.pthread_sigmask(_signal.SIG_SETMASK, ())
    try:
        score = posix.open("/proc/self/oom_score_adj", posix.O_WRONLY)
        posix.write(score, b"0")
        posix.close(score)
    except OSError:  # no /proc, or a container that must not change it
        pass


def _apply_login(limits: list[tuple[int, int | None, int | None]], priority: int | None, umask: int) -> None:
    """Apply the user's settings while the gate is still root, because only root can raise a hard limit."""
    posix.umask(umask)
    if priority is not None:
        try:  # noqa: SIM105 - importing contextlib would slow the start
            posix.setpriority(posix.PRIO_PROCESS, 0, priority)
        except PermissionError:
            pass
    for number, soft, hard in limits:
        soft_now, hard_now = resource.getrlimit(number)
        wanted_soft, wanted_hard = soft_now if soft is None else soft, hard_now if hard is None else hard
        try:
            resource.setrlimit(number, (_lower(wanted_soft, wanted_hard), wanted_hard))
        except (ValueError, OSError):  # bcd may not raise it, as in a container: give as much as it has
            resource.setrlimit(number, (_lower(wanted_soft, hard_now), hard_now))


def _lower(*limits: int) -> int:
    return min(limits, key=lambda limit: limit % 2**64)  # RLIM_INFINITY is -1


def _switch_user(uid: int, gid: int, groups: tuple[int, ...]) -> None:
    if posix.geteuid() == 0 and uid != 0:
        posix.setgroups(groups)
        posix.setresgid(gid, gid, gid)
        posix.setresuid(uid, uid, uid)


def _enter_directory(directories: tuple[bytes, ...]) -> None:
    """Change to the first accessible directory."""
    for directory in directories[:-1]:
        try:
            return posix.chdir(directory)
        except OSError:
            continue
    return posix.chdir(directories[-1])


def _execute(argv: list[bytes], login: bool, environment: dict[bytes, bytes]) -> None:
    """Execute the program as a shell does: search PATH, and run a script without `#!` with /bin/sh."""
    folders = [b""] if b"/" in argv[0] else environment.get(b"PATH", _DEFAULT_PATH).split(b":")
    last_error = OSError(errno.ENOENT, "", argv[0])
    for folder in folders:
        path = folder.removesuffix(b"/") + b"/" + argv[0] if folder else argv[0]
        name = b"-" + argv[0].rpartition(b"/")[2] if login else argv[0]
        try:
            posix.execve(path, [name, *argv[1:]], environment)
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            if error.errno == errno.ENOEXEC:
                posix.execve("/bin/sh", [b"sh", path, *argv[1:]], environment)
            last_error = error
    raise last_error


if __name__ == "__main__":  # how an older bcd starts it, whose files were upgraded while it runs
    main(int(sys.argv[1]))
    sys.exit(127)  # reached only if nothing was executed
