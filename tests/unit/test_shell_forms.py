"""Secrets are masked in what real shells print."""

import random
import shutil
import subprocess

import pytest

from bettercompute.text.secret_mask import SecretMask

# Nothing else in the output has this word, so a secret that is not masked shows by it.
WORD = b"Zq7"
PIECES = [bytes([byte]) for byte in b" \t'\"\\$`!#~=:,*?[]{}()<>|&;^%-+nx\x1b\x7f\xff"]
PIECES += [b"''", b"  ", b"\\\\", *(letter.encode() for letter in "\xfc\u20ac\xa0\u2028\U0001f511")]
KNOWN = [
    b"Tr0ub4dor'Zq7-battery",
    "Gr\xfcezi-Zq7-correct".encode(),
    b"ends-in-a-blank-Zq7 ",
    b"Zq7\nab\ncd'\nZq7\n",
    b'{\n  "key": "Zq7\\nZq7",\n  "a": 1\n}\n',
]
POSIX = 'echo $K; echo "$K"; export -p | grep -av "^export [^K]"; set -x; : "$K" "--key=$K"; : $K; L=$K; set +x'
BASH = """; printf '%q\\n' "$K"; declare -p K; echo "${K@Q}"; set -x; [[ x == "$K" ]]; : "$(printf %q "$K")"; set +x"""


def secrets():
    chosen = random.Random(1)
    for _ in range(30):
        ends = [b"".join(chosen.choices(PIECES, k=chosen.randrange(3))) for _ in range(2)]
        yield ends[0] + WORD * 3 + b"".join(chosen.choices(PIECES, k=chosen.randrange(6))) + WORD * 3 + ends[1]


@pytest.mark.parametrize("locale", ["C", "C.UTF-8"])
@pytest.mark.parametrize("shell", ["bash", "dash", "busybox"])
def test_no_form_that_a_shell_prints_comes_out(shell, locale, tmp_path):
    if shell == "busybox" and not shutil.which(shell):
        shell = "sh"
    command = [shell, *["sh"] * (shell == "busybox"), "-c", POSIX + BASH * (shell == "bash")]
    for secret in [*KNOWN, *secrets()]:
        environment = {b"K": secret, b"LC_ALL": locale.encode(), b"PATH": b"/usr/bin:/bin"}
        printed = subprocess.check_output(command, env=environment, cwd=tmp_path, stderr=subprocess.STDOUT)
        assert WORD in printed
        mask = SecretMask([secret])
        shown = b"".join(mask.feed(printed[start : start + 13]) for start in range(0, len(printed), 13)) + mask.finish()
        assert [line for line in shown.splitlines() if WORD in line] == [], secret


def test_a_secret_of_very_many_lines_is_masked():
    lines = [b"%04d it's secret" % number for number in range(500)]
    mask = SecretMask([b"\n".join(lines)])
    assert mask.feed(b"a 0499 it'\\''s se") + mask.feed(b"cret b") + mask.finish() == b"a *** b"
