"""`make release-check`: run all that a release must pass, and remember for each commit what has passed.

See docs/internals/releasing.md.
"""

import argparse
import os
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from bench.peers.against import FIGURES
from tests import resuming
from tests.released.history import RELEASES

FUZZ_S = 10
# These parts of the stock host are long, and bring their own guests. As steps of their own, they do not share the
# emulated processor with other guests, and a crash of the emulator does not cost the whole suite.
SEPARATE_HOST_PARTS = ("move", "backups", "pools", "windows", "networks")


@dataclass(frozen=True)
class Step:
    name: str
    command: str
    resumes: bool = False
    """Whether it remembers single tests. Otherwise an interrupted step starts again."""


def release_steps():
    """Return the steps, those first that find the most faults for their time."""
    latest = git("rev-list", "--max-count=1", "--abbrev-commit", *RELEASES)
    readme = ".ci/fresh make demo test ONCE=1"
    return [
        Step("fresh-user", readme),
        Step("fresh-root", f"env AS=root {readme}"),
        Step("fresh-debian13", f"env SUITE=trixie {readme}"),
        Step("quick", "make test", resumes=True),
        Step("system", "make test-system", resumes=True),
        Step("packages", "make release"),
        Step("tpm", "make test-tpm"),
        Step("ceph", "make test-ceph"),
        Step("long", "make test-long", resumes=True),
        *host_steps(),
        Step("rack", "make rack-setup test-rack", resumes=True),
        Step("fuzz", f"make fuzz SECONDS={FUZZ_S}"),
        Step("bench-timings", "make bench BENCHES=timings"),
        *(Step(f"bench-{part}", f"make bench-peers AGAINST={latest} ONLY={part}") for part in FIGURES),
    ]


def host_steps():
    """The other parts stay together, because the later ones check what the earlier ones have left on the host."""
    source = "".join(path.read_text() for path in sorted(Path(__file__).parent.glob("stock_host/test_*.py")))
    parts = dict.fromkeys(re.findall(r"(?m)^def test_([a-z]+)", source))
    together = ",".join(part for part in parts if part not in SEPARATE_HOST_PARTS)
    return [
        Step("host", f"make test-host ONLY={together}"),
        *(Step(f"host-{part}", f"make test-host ONLY={part}") for part in SEPARATE_HOST_PARTS),
    ]


class Check:
    """The records of the commits that count, each in a folder of its own."""

    def __init__(self, records, *, since):
        self.commit = git("rev-parse", "HEAD")
        commits = [self.commit]
        if since:
            first = git("rev-parse", "--revs-only", f"{since}^{{commit}}")
            if first not in git("rev-list", "HEAD").split():
                sys.exit(f"error: SINCE={since} is not in the history of this commit: name an earlier commit")
            commits = [*git("rev-list", f"{first}..HEAD").split(), first]
        self.folders = [records.resolve() / commit for commit in commits]

    def has_passed(self, step):
        """The newest verdict counts: an earlier commit's success does not hide a failure."""
        return self._verdict(step) == "passed"

    def describe(self, step):
        tests = {name for path in self._test_records(step) for name in resuming.read(path)}
        commits = [folder.name[:8] for folder in self._folders_of(step) if any(folder.glob(f"{step.name}.*"))]
        notes = [f"{len(tests)} tests passed"] if tests else []
        if commits not in ([], [self.commit[:8]]):
            notes.append(f"on {', '.join(commits)}")
        return f"{step.name:18}{self._verdict(step):8}{step.command}" + (f"  ({' '.join(notes)})" if notes else "")

    def run(self, step):
        if not self._is_unchanged():
            sys.exit("error: the checkout has changes, and results count for a commit: commit or remove them")
        command = shlex.split(step.command)
        if step.resumes:
            command.append(f"PYTEST_ARGS={shlex.join(f'--passed={path}' for path in self._test_records(step))}")
        own_tests = self._test_records(step)[0]
        before = resuming.read(own_tests)
        say(f"--- {step.name}: {step.command}")
        try:
            code = _run_to_its_end(command)
        finally:
            if not self._is_unchanged():
                if own_tests.exists():
                    own_tests.write_text("".join(f"{name}\n" for name in before))
                sys.exit(f"error: the checkout changed during the step {step.name}, which does not count: use a clone")
        resuming.note(self.folders[0] / f"{step.name}.verdicts", "FAILED" if code else "passed")

    def _is_unchanged(self):
        return git("rev-parse", "HEAD") == self.commit and not git("status", "--porcelain")

    def _folders_of(self, step):
        """Return the folders that count for a step. Once it has run again after a success, that success is void."""
        counted, has_newer_run = [], False
        for folder in self.folders:
            if has_newer_run and "passed" in resuming.read(folder / f"{step.name}.verdicts"):
                break
            counted.append(folder)
            has_newer_run = has_newer_run or any(folder.glob(f"{step.name}.*"))
        return counted

    def _test_records(self, step):
        return [folder / f"{step.name}.tests" for folder in self._folders_of(step)]

    def _verdict(self, step):
        for folder in self._folders_of(step):
            if verdicts := resuming.read(folder / f"{step.name}.verdicts"):
                return verdicts[-1]
        return "open"


def _run_to_its_end(command):
    """Ctrl-C reaches the step too. It needs time to stop its servers, or the next run would meet them."""
    with subprocess.Popen(command, env=_environment(), stdin=subprocess.DEVNULL) as process:
        try:
            return process.wait()
        finally:
            process.wait()


def _environment():
    """No setting of the caller may narrow a step, which would then count as passed."""
    of_make = ("MAKEFLAGS", "MAKELEVEL", "MFLAGS", "ONLY", "SLICE", "TARGET", "QUICK", "REPEATS")
    narrowing = {*of_make, "AS", "SUITE", "PYTEST_ARGS", "PYTEST_ADDOPTS", "BC_TEST_ROUND"}
    demanded = {"BC_TEST_STRICT": "1", "PACKAGED": "build/packaged"}
    return {name: value for name, value in os.environ.items() if name not in narrowing} | demanded


def git(*arguments):
    done = subprocess.run(["git", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"error: git {' '.join(arguments)} failed: {done.stderr.strip()}")
    return done.stdout.strip()


def say(line):
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main(steps, arguments):
    """Run the steps that have not passed, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--list", action="store_true", help="run nothing")
    parser.add_argument("--only", action="extend", type=lambda names: names.split(","), default=[], metavar="STEPS")
    parser.add_argument("--since", metavar="COMMIT", help="also count what has passed on the commits from this one on")
    parser.add_argument("--records", type=Path, default=Path("build/release-check"), metavar="FOLDER")
    options = parser.parse_args(arguments)
    names = [step.name for step in steps]
    if unknown := set(options.only) - set(names):
        sys.exit(f"error: there is no step {min(unknown)}; the steps are {', '.join(names)}")
    check = Check(options.records.expanduser(), since=options.since)
    wanted = [] if options.list else [step for step in steps if step.name in (options.only or names)]
    try:
        for step in wanted:
            if not check.has_passed(step):
                check.run(step)
    except KeyboardInterrupt:
        say("\nInterrupted. The same command goes on from here.")
    say("\n".join(map(check.describe, steps)))
    say(f"{sum(map(check.has_passed, steps))} of {len(steps)} steps have passed for {check.commit[:8]}")
    return 0 if all(map(check.has_passed, wanted)) else 1


if __name__ == "__main__":
    sys.exit(main(release_steps(), sys.argv[1:]))
