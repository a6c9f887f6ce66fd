"""Passwords for root, and hashes that /etc/shadow accepts."""

import os
import re
import shutil
import subprocess

import pytest

from bettercompute.pki.passwords import new_password, sha512_crypt


def test_the_hash_is_that_of_the_algorithms_own_example():
    assert sha512_crypt("Hello world!", salt="saltstring") == (
        "$6$saltstring$svn8UoSVapNtMuq1ukKS4tPQd8iKwSMHWjl/O817G3uBnIFNjnQJuesI68u4OTLiBFdcbYEdFCoEOfaS35inz1"
    )


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_the_hashes_are_those_of_openssl():
    passwords, salt = ["x" * length for length in (1, 16, 63, 64, 65, 130)] + ["pässwort"], "0123456789abcd./"
    printed = subprocess.run(
        ["openssl", "passwd", "-6", "-salt", salt, *passwords], check=True, capture_output=True, text=True
    )
    assert printed.stdout.split() == [sha512_crypt(password, salt=salt) for password in passwords]


def test_a_new_password_is_easy_to_type_and_fits_its_hash():
    one, another = new_password(os.urandom), new_password(os.urandom)
    salt = one.shadow_hash.split("$")[2]
    assert re.fullmatch("[b-x2-9]{16}", one.text)
    assert one.shadow_hash == sha512_crypt(one.text, salt=salt)
    assert one.text != another.text
    assert salt not in another.shadow_hash
    assert one.text not in repr(one)
