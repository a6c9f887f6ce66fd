"""The requests and responses for backup storage and backup plans. See docs/vms/stores.md and docs/vms/backups.md.

A store is one backup storage: an S3 bucket or a folder on a web server. Moves (migrations of instances) may pass
through it too. A chain is a full backup with its incremental backups, and has one encryption key. A scan reads the
manifests in a store and adopts the backups that the database does not know, that is, adds them to the database.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from bettercompute.models.fields import AnyCase, Body, Storable, Text
from bettercompute.models.model import Model, OneOf
from bettercompute.models.secret_fields import Secret
from bettercompute.protocol.limits import MAX_BIGINT, MAX_REFERENCE_CHARS

__all__ = [
    "BackupPlanChange",
    "BackupPlanRequest",
    "BackupPlanShape",
    "ScanRequest",
    "ScanShape",
    "StoreChange",
    "StoreRequest",
    "StoreShape",
]

# The bounds are loose on purpose: the plan's own validation checks the range, and names the option and the fix.
_Number = Annotated[int, Field(ge=0, le=MAX_BIGINT, strict=True)]
_LongText = Annotated[str, Field(max_length=MAX_REFERENCE_CHARS), Storable]


class StoreRequest(Body):
    """New backup storage. It is tested first, which takes a few seconds."""

    name: Text
    """Up to 63 lower-case letters, digits, dots, hyphens and underscores."""
    kind: Annotated[Literal["s3", "signed-http", "http"], AnyCase]
    """`signed-http` is nginx with `secure_link`. With `http`, all hosts share one password."""
    url: Secret[_LongText]
    """The bucket or the folder, such as `https://s3.example.com/backups`."""
    recovery_key: Secret[Text]
    """An age public key. Every backup is encrypted to it too, so keep its secret half offline."""
    login: Secret[_LongText] = ""
    """A reference to a secret. The secret is `ACCESS_KEY:SECRET_KEY` for `s3`, the key that signs links for
    `signed-http`, or `USER:PASSWORD` for `http`."""
    region: Text = "us-east-1"
    """The region, if it is an S3 bucket."""
    allow_overwrites: bool = False
    """Accept backup storage that lets a PUT overwrite an existing file."""
    default: bool = False
    """Use it for migrations, and for backups without a plan. The first backup storage is the default anyway."""


class StoreChange(Body):
    """A change of backup storage, which is then tested again. A field that is null keeps its value."""

    url: Secret[_LongText | None] = None
    """Where the backup storage is now. Its files must have been copied there."""
    login: Secret[_LongText | None] = None
    """Another secret reference. If only the secret's value has changed, this request is not needed."""
    region: Text | None = None
    """The region, if it is an S3 bucket."""
    recovery_key: Secret[Text | None] = None
    """The age public key for new backup chains. Earlier backups still need the earlier key."""
    allow_overwrites: bool | None = None
    """Accept backup storage that lets a PUT overwrite an existing file."""
    default: bool = False
    """Use it for migrations, and for backups without a plan."""


class StoreShape(Model):
    """A bucket or a web server that holds backups."""

    name: str
    """Its name. `configured` is the backup storage that is set in the control plane's configuration."""
    kind: Annotated[str, OneOf("capacity.backup_store:StoreKind")]
    """How hosts authenticate: with signed URLs, or for `http` with a shared password."""
    url: str
    """The bucket or the folder."""
    login: str
    """The reference of its secret. Empty: it needs none."""
    region: str
    """The region, if it is an S3 bucket."""
    recovery_key: str
    """The age public key to which all its backups are encrypted. Empty: they are not encrypted."""
    allow_overwrites: bool
    """It lets a PUT overwrite an existing file."""
    default: bool
    """It is used for migrations, and for backups without a plan."""
    backups: int
    """How many streamed backups it has."""
    size_bytes: int
    """The space that its backups take, including the earlier backups that they depend on. Old object versions in a
    bucket are not counted."""
    image_copies: int = 0
    """How many copies of images it has, including unfinished uploads."""
    image_bytes: int = 0
    """The space that the copies of images take once they are complete."""
    warnings: list[str] = Field(default_factory=list)
    """What the test of the storage advises you to change. Only a request that has run the test returns any."""


class ScanRequest(Body):
    """One page of a scan, which searches backup storage for backups that the database does not know."""

    after: Annotated[str, Field(pattern="^[0-9a-f]{0,64}$")] = ""
    """The previous page's `next`."""
    # The client decrypts `ScanShape.sealed_keys` with the secret half of the recovery key, and sends the results here.
    keys: Secret[Annotated[dict[Text, Text], Field(max_length=1_000)]] = Field(default_factory=dict)
    """The response's `sealed_keys`, decrypted with the recovery key, under the same ids. Request the same page again
    with them."""


class ScanShape(Model):
    """What a page of a scan has found."""

    adopted: list[str]
    """The names of the backups that the database did not know, and that the scan has added."""
    damaged: list[str]
    """The names of listed backups that are gone from the backup storage."""
    sealed_keys: dict[str, str]
    """The encrypted keys that the database lacks, by the id of their backup chain. Decrypt them with `age
    --decrypt`."""
    skipped: dict[str, str]
    """Why a backup's manifest was not added to the database, by the id of the backup."""
    next: str | None
    """Pass it as `after` for the next page. Null: the scan has ended."""
    image_copies: list[str] = Field(default_factory=list)
    """The SHA-256 of each image whose copy the database did not know."""


class BackupPlanChange(Body):
    """A change of a backup plan. A field that is null keeps its value."""

    store: Text | None = None
    """Where its backups go. For a new plan, the default is the default backup storage."""
    at: Text | None = None
    """The time of day, such as `02:00` in UTC, or `02:00 Europe/Berlin`. For a new plan, the default is `02:00`."""
    spread_ms: _Number | None = None
    """The length of the window after `at`. Each instance's backup has its own start time in that window. For a new
    plan, the default is two hours."""
    keep_daily: _Number | None = None
    """Keep the newest backup of each day, for this many days that have a backup. A new plan that sets none of the three
    `keep_` fields keeps 7."""
    keep_weekly: _Number | None = None
    """Like `keep_daily`, for weeks. A week begins on Monday."""
    keep_monthly: _Number | None = None
    """Like `keep_daily`, for months."""
    verify_every_ms: _Number | None = None
    """How often each instance's newest backup is verified. 0: never. For a new plan, the default is 30 days."""
    bandwidth_bits_per_second: _Number | None = None
    """What its backups and verifications may transfer on each host. 0: no limit."""


class BackupPlanRequest(BackupPlanChange):
    """A new plan."""

    name: Text
    """Up to 63 lower-case letters, digits, dots, hyphens and underscores."""


class BackupPlanShape(Model):
    """Daily backups into one backup storage."""

    name: str
    """What an instance names as its `backup_plan`."""
    store: str
    """Where its backups go."""
    at: str
    """The time of day with its zone."""
    spread_ms: int
    """The length of the window after `at`. Each instance's backup has its own start time in that window."""
    keep_daily: int
    """The newest backup of each day is kept, for this many days."""
    keep_weekly: int
    """Like `keep_daily`, for weeks."""
    keep_monthly: int
    """Like `keep_daily`, for months."""
    verify_every_ms: int
    """How often each instance's newest backup is verified. 0: never."""
    bandwidth_bits_per_second: int
    """What it may transfer on each host. 0: no limit."""
    instances: int
    """How many instances follow it."""
    overdue: int
    """How many of these instances still lack a backup six hours after it was due."""
