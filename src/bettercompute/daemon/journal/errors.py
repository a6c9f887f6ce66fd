"""Classify SQLite and disk errors as journal damage, transient faults, or faults that a person must correct.

Setting a journal aside (renaming and replacing it) loses its unsent results and events, so only damage leads to that.
Every other error, even an unexpected one, is reported with its fix. See docs/install/daemon.md, "After a crash".
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from types import MappingProxyType

# SQLite's primary result codes; an extended one carries its primary code in the lowest byte.
_PRIMARY = 0xFF
_ERROR, _PERM, _BUSY, _LOCKED, _NOMEM, _READONLY, _IOERR, _CORRUPT = 1, 3, 5, 6, 7, 8, 10, 11
_FULL, _CANTOPEN, _TOOBIG, _AUTH, _NOTADB = 13, 14, 18, 23, 26
# The file ends inside a page. Newer versions of SQLite report that; older ones read zeros, which fail the checks.
_IOERR_SHORT_READ = 522

# ERROR: a table or column is missing. TOOBIG: a stored length is corrupt.
_DAMAGE_AT_OPEN = frozenset({_CORRUPT, _NOTADB, _ERROR, _TOOBIG})
# Once the journal is open its tables are known, and ERROR means a bug in a statement.
_DAMAGE_IN_USE = frozenset({_CORRUPT, _NOTADB})
# A write that failed because the disk is full, failing or read-only.
_UNWRITABLE = frozenset({_FULL, _IOERR, _READONLY, _CANTOPEN, _PERM, _AUTH, _NOMEM})

_FREE_SPACE = "free space on its disk"
_MAKE_WRITABLE = "make the folder and the files in it writable for bcd's user, and its file system too"
_CHECK_DISK = "check the disk and the kernel log; the existing files were not changed"
_END_OTHER = "stop the other process that has it open"
_MORE_MEMORY = "give bcd more memory"

_CURES: Mapping[int, str] = MappingProxyType(
    {
        _FULL: _FREE_SPACE,
        _READONLY: _MAKE_WRITABLE,
        _CANTOPEN: _MAKE_WRITABLE,
        _PERM: _MAKE_WRITABLE,
        _AUTH: _MAKE_WRITABLE,
        _BUSY: _END_OTHER,
        _LOCKED: _END_OTHER,
        _NOMEM: _MORE_MEMORY,
    }
)
_CURES_BY_ERRNO: Mapping[int, str] = MappingProxyType(
    {
        errno.ENOSPC: _FREE_SPACE,
        errno.EDQUOT: _FREE_SPACE,
        errno.EACCES: _MAKE_WRITABLE,
        errno.EPERM: _MAKE_WRITABLE,
        errno.EROFS: _MAKE_WRITABLE,
        errno.EISDIR: "move the folder of that name away",
        errno.EMFILE: "raise the limit of open files",
        errno.ENFILE: "raise the limit of open files",
    }
)


def code_of(error: Exception) -> int | None:
    """Return SQLite's code, or None if Python could not convert a value that SQLite read."""
    if isinstance(error, MemoryError):  # what Python raises for NOMEM
        return _NOMEM
    code = getattr(error, "sqlite_errorcode", None)
    return None if code is None else int(code)


def is_damage_at_open(code: int | None) -> bool:
    """Return whether an error while a journal is opened means damage."""
    return code is None or code == _IOERR_SHORT_READ or code & _PRIMARY in _DAMAGE_AT_OPEN


def is_damage_in_use(code: int | None) -> bool:
    """Return whether an error of an open journal means damage."""
    return code is not None and (code == _IOERR_SHORT_READ or code & _PRIMARY in _DAMAGE_IN_USE)


def is_unwritable(code: int | None) -> bool:
    """Return whether a write failed because of the disk, the folder or the host, and can succeed later."""
    return code is not None and code != _IOERR_SHORT_READ and code & _PRIMARY in _UNWRITABLE


def is_full(code: int | None) -> bool:
    """Return whether the database is at its size limit or the disk is full."""
    return code is not None and code & _PRIMARY == _FULL


def cure_of(code: int | None) -> str:
    """Return the cure for an SQLite error that does not indicate damage."""
    return _CHECK_DISK if code is None else _CURES.get(code & _PRIMARY, _CHECK_DISK)


def cure_of_errno(number: int | None) -> str:
    """Return the cure for an error of the operating system."""
    return _CHECK_DISK if number is None else _CURES_BY_ERRNO.get(number, _CHECK_DISK)
