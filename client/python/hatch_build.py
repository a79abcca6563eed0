"""Adds the licence to the wheel, and the modules that protoc generates from the public .proto files."""

import pathlib
import subprocess
import sys
import tempfile
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

REPOSITORY = pathlib.Path(__file__).resolve().parents[2]


class GenerateStubs(BuildHookInterface):
    """Generates into a temporary directory, so that a build leaves the source tree unchanged."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Runs protoc, and lists its output for the wheel."""
        self._directory = tempfile.TemporaryDirectory()
        output, protos = pathlib.Path(self._directory.name), REPOSITORY / "proto" / "proto"
        options = [f"--{kind}_out={output}" for kind in ("python", "pyi", "grpc_python")]
        files = sorted(protos.glob("flotilla/v1/*.proto"))
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{protos}", *options, *files], check=True)
        build_data["force_include"][str(output / "flotilla" / "v1")] = "flotilla/v1"
        build_data["extra_metadata"][str(REPOSITORY / "LICENSE")] = "LICENSE"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Deletes the generated files."""
        self._directory.cleanup()
