"""How long `import bettercompute.client` takes in a new interpreter, and then the first use of `instances`."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import options, report

PROGRAM = """
import time
started, cpu_started = time.perf_counter(), time.process_time()
import bettercompute.client
imported, cpu = time.perf_counter(), time.process_time() - cpu_started
bettercompute.client.Client("http://127.0.0.1", token="unused").instances
print(imported - started, cpu, time.perf_counter() - imported)
"""
FIGURES = ("import_ms", "import_cpu_ms", "first_use_ms")


def measure(*, repeats: int) -> None:
    """Measure the row. The first run only compiles the modules, as an installation does."""
    with tempfile.TemporaryDirectory(prefix="bc-client-import-") as cache:
        environment = os.environ | {"PYTHONPYCACHEPREFIX": cache, "PYTHONDONTWRITEBYTECODE": ""}
        printed = [
            subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment) for _ in range(repeats + 1)
        ]
    runs = [
        {name: 1000 * float(took) for name, took in zip(FIGURES, line.split(), strict=True)} for line in printed[1:]
    ]
    report("client_import", runs)


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    measure(repeats=wanted.repeats or (1 if wanted.quick else 9))


if __name__ == "__main__":
    main()
