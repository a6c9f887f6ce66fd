"""An approver's key file. It is created and read on the approver's own machine, and never sent anywhere."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bettercompute.cli import output
from bettercompute.system import environment

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric import ec

KEY_VARIABLE = "BETTER_COMPUTE_APPROVER_KEY"
# The permission bits of group and others.
OTHERS_MASK = 0o077

KeyFile = Annotated[
    Path | None, typer.Option("--key", help=f"Your key file from `pki approvers keygen`. Default: {KEY_VARIABLE}.")
]


def make(path: Path) -> Path:
    """Create an owner-only key at `path`, with its public key next to it. Never overwrites a file."""
    from bettercompute.pki import certificates, durable_files, keyfiles

    public = path.with_name(path.name + ".pub")
    for file in (path, public):
        if file.exists():
            output.fail(f"{file} already exists: choose another name; a key is never replaced", code=output.EXIT_USAGE)
    key = certificates.generate_key()
    disk = durable_files.LocalFiles()
    durable_files.replace_file(disk, path, keyfiles.key_to_pem(key))
    durable_files.replace_file(disk, public, keyfiles.public_key_to_pem(key.public_key()))
    return public


def read(path: Path | None) -> ec.EllipticCurvePrivateKey:
    """Return the private key of the named file; refuse one that others could have read."""
    from bettercompute.pki import keyfiles

    key_path = path or (Path(found) if (found := environment().get(KEY_VARIABLE)) else None)
    if key_path is None:
        output.fail(f"name your key file: --key FILE, or {KEY_VARIABLE}", code=output.EXIT_USAGE)
    mode = output.run(key_path.stat).st_mode
    if mode & OTHERS_MASK:
        output.fail(
            f"{key_path} is readable by other users (mode {mode & 0o777:o}): chmod 600 it, or make a new key",
            code=output.EXIT_USAGE,
        )
    return output.run(lambda: keyfiles.key_from_pem(key_path.read_bytes(), name=str(key_path)))


def read_public(path: Path) -> bytes:
    """Return the SubjectPublicKeyInfo in DER of a public key file."""
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    from bettercompute.pki import keyfiles

    key = output.run(lambda: keyfiles.public_key_from_pem(path.read_bytes(), name=str(path)))
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def confirm(question: str, *, yes: bool) -> None:
    """Ask for confirmation before signing. Unless `yes` is set, the answer is read from standard input."""
    if yes:
        return
    if not typer.confirm(question, err=True):
        output.fail("nothing was signed", code=output.EXIT_FAILED)
