"""Where the API is and which token is sent: as people set them, or with the key or kind that is wrong."""

from __future__ import annotations

from pathlib import Path

import pytest

from bettercompute.api_access import profile
from bettercompute.errors import Refused

API, TOKEN = "https://api.example.com:8420", "bct1_0123456789abcdef"


def found(folder: Path, text: str = "", **variables: str) -> tuple[str, str]:
    file = folder / "better-compute" / "profile.toml"
    file.parent.mkdir(exist_ok=True)
    file.write_text(text)
    access = profile.find({"XDG_CONFIG_HOME": str(folder), **variables}, api=None)
    return access.address, access.token


@pytest.mark.parametrize("around", ["{}", " {}\n", '"{}"', "'{}' ", "\t{}\r\n"])
def test_what_was_copied_around_address_and_token_is_no_part_of_them(tmp_path: Path, around: str) -> None:
    variables = {"BETTER_COMPUTE_API": around.format(API), "BETTER_COMPUTE_TOKEN": around.format(TOKEN)}
    assert found(tmp_path, **variables) == (API, TOKEN)


def test_keys_may_be_written_large_and_the_environment_is_first(tmp_path: Path) -> None:
    text = f'API = "{API}"\nToken = "bct1_other"\n'
    assert found(tmp_path, text, BETTER_COMPUTE_TOKEN=TOKEN) == (API, TOKEN)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "no API address: give --api URL"),
        (f'api = "{API}"\ntokn = "{TOKEN}"', "tokn is not a known key; did you mean token?"),
        (f'endpoint = "{API}"', "endpoint is not a known key; did you mean api?"),
        (f'api = "{API}"\ntoken = "bcj1_0123456789abcdef"', "this is a join token for machines"),
        (f'api = "{API}"\nca_file = "~nobody-of-this-name/ca.pem"', "there is no such user"),
        ('api = "a\\u0000"', "api contains a line break or control character"),
        (f"api = {API}", "strings need quotes"),
    ],
)
def test_what_is_wrong_is_named_without_the_secret(tmp_path: Path, text: str, says: str) -> None:
    with pytest.raises(Refused) as refused:
        found(tmp_path, text)
    assert says in refused.value.message
    assert "0123456789abcdef" not in refused.value.message
