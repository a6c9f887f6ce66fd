"""`make release-check`: run all that a release must pass, and remember each result by a hash of its inputs.

See docs/internals/releasing.md.
"""

import argparse
import hashlib
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from bench.peers.against import FIGURES
from tests import resuming
from tests.page_readers import is_page
from tests.released.history import RELEASES

FUZZ_S = 10
# These parts of the stock host are long, and bring their own guests. As steps of their own, they do not share the
# emulated processor with other guests, and a crash of the emulator does not cost the whole suite.
SEPARATE_HOST_PARTS = ("move", "backups", "pools", "windows", "networks")


def hash_of_code(commit):
    entries = git("ls-tree", "-r", "-z", commit).split("\0")
    code = [entry for entry in entries if not is_page(entry.partition("\t")[2])]
    return hashlib.sha256("\0".join(code).encode()).hexdigest()


def hash_of_code_and_pages(commit):
    return git("rev-parse", f"{commit}^{{tree}}")


def hash_of_commit(commit):
    return commit


@dataclass(frozen=True)
class Step:
    name: str
    command: str
    resumes: bool = False
    """Whether it remembers single tests. Otherwise an interrupted step starts again."""
    inputs: Callable[[str], str] = hash_of_code
    """Returns the hash of all that the step reads of a commit. Commits with the same hash share a result."""
    overlaps: Step | None = None
    """An earlier step that runs some of the same tests. Those that have passed there are left out."""
    advisory: bool = False
    """Whether its failure counts only if the step was asked for by name. A bench also fails on a busy machine."""


def release_steps():
    """Return the steps, those first that find the most faults for their time."""
    latest = git("rev-list", "--max-count=1", "--abbrev-commit", *RELEASES)
    readme = ".ci/fresh make demo test ONCE=1"
    pages = Step("pages", "make test-pages", resumes=True, inputs=hash_of_code_and_pages)
    return [
        Step("fresh-user", readme),
        Step("fresh-root", f"env AS=root {readme}"),
        Step("fresh-debian13", f"env SUITE=trixie {readme}"),
        Step("quick", "make test", resumes=True),
        pages,
        Step("system", "make test-system ALL=1", resumes=True, overlaps=pages),
        Step("packages", "make release", inputs=hash_of_commit),  # their `--version` names the commit
        Step("tpm", "make test-tpm"),
        Step("ceph", "make test-ceph"),
        Step("long", "make test-long", resumes=True, overlaps=pages),
        *host_steps(),
        Step("rack", "make rack-setup test-rack", resumes=True),
        Step("fuzz", f"make fuzz SECONDS={FUZZ_S}"),
        Step("bench-timings", "make bench BENCHES=timings", advisory=True),
        *(Step(f"bench-{part}", f"make bench-peers AGAINST={latest} ONLY={part}", advisory=True) for part in FIGURES),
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
    """The records that count for this commit. Each hash of inputs has a folder."""

    def __init__(self, records, *, since):
        self.records, self.commit = records.resolve(), git("rev-parse", "HEAD")
        self.commits, self.hashes = [self.commit], {}
        if since:
            first = git("rev-parse", "--revs-only", f"{since}^{{commit}}")
            if first not in git("rev-list", "HEAD").split():
                sys.exit(f"error: SINCE={since} is not in the history of this commit: name an earlier commit")
            self.commits = [*git("rev-list", f"{first}..HEAD").split(), first]

    def has_passed(self, step):
        """The newest verdict counts: an earlier commit's success does not hide a failure."""
        return self._verdict(step) == "passed"

    def describe(self, step):
        tests = {name for path in self._test_records(step) for name in resuming.read(path)}
        with_results = [folder for folder in self._folders_of(step) if any(folder.glob(f"{step.name}.*"))]
        commits = [name for folder in with_results for name in resuming.read(folder / f"commits-of-{step.name}")]
        commits = list(dict.fromkeys(commits))
        notes = [f"{len(tests)} tests passed"] if tests else []
        if commits not in ([], [self.commit[:8]]):
            notes.append(f"on {' '.join(commits)}")
        if step.advisory:
            notes.append("advisory")
        return f"{step.name:18}{self._verdict(step):8}{step.command}" + (f"  ({', '.join(notes)})" if notes else "")

    def run(self, step):
        if not self._is_unchanged():
            sys.exit(
                "error: the checkout has changes, and results count only for what is committed: commit or remove them"
            )
        command = shlex.split(step.command)
        if step.resumes:
            records = self._test_records(step) + (self._test_records(step.overlaps)[:1] if step.overlaps else [])
            command.append(f"PYTEST_ARGS={shlex.join(f'--passed={path}' for path in records)}")
        own_tests = self._test_records(step)[0]
        folder, before = own_tests.parent, resuming.read(own_tests)
        resuming.note(folder / f"commits-of-{step.name}", self.commit[:8])
        say(f"--- {step.name}: {step.command}")
        try:
            code = _run_to_its_end(command)
        finally:
            if not self._is_unchanged():
                if own_tests.exists():
                    own_tests.write_text("".join(f"{name}\n" for name in before))
                sys.exit(f"error: the checkout changed during the step {step.name}, which does not count: use a clone")
        resuming.note(folder / f"{step.name}.verdicts", "FAILED" if code else "passed")

    def _is_unchanged(self):
        return git("rev-parse", "HEAD") == self.commit and not git("status", "--porcelain")

    def _folders_of(self, step):
        """Return the folders that count for a step. Once it has run again after a success, that success is void."""
        if step.inputs not in self.hashes:
            self.hashes[step.inputs] = list(dict.fromkeys(map(step.inputs, self.commits)))
        counted, has_newer_run = [], False
        for folder in (self.records / name for name in self.hashes[step.inputs]):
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
    return 0 if all(check.has_passed(step) for step in wanted if options.only or not step.advisory) else 1


if __name__ == "__main__":
    sys.exit(main(release_steps(), sys.argv[1:]))
