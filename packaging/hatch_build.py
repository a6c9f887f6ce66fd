"""Record the checkout's commit in each wheel and source archive, also in the one that `pip install .` builds."""

import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class CommitHook(BuildHookInterface):
    """Adds the file that `bettercompute.commit` reads."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Name the file. An editable installation needs none, and a source archive has it already."""
        self._scratch = tempfile.TemporaryDirectory()
        if version == "editable" or not Path(self.root, ".git").exists():
            return
        module = runpy.run_path(str(Path(self.root, "src/bettercompute/commit.py")))
        stamp = Path(self._scratch.name, module["STAMP"])
        stamp.write_text(module["own_commit"](), encoding="utf-8")
        package = "src/bettercompute" if self.target_name == "sdist" else "bettercompute"
        build_data["force_include"][str(stamp)] = f"{package}/{stamp.name}"

    def finalize(self, *_: object) -> None:
        """Remove the file."""
        self._scratch.cleanup()
