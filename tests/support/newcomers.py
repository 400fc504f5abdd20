"""Follow the manual as a new user does: in one folder and one shell, with only the packages that its pages install."""

import os
import re
import shlex
import subprocess
import sysconfig
import venv
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from tests.support import examples

DOCS = Path(__file__).resolve().parents[2] / "docs"
FIRST_PATH = [DOCS / name for name in re.findall(r"(?m)^\d+\. \[.*?\]\((.*?)\)", (DOCS / "README.md").read_text())]
INHERITED_VARIABLES = ("HOME", "LANG", "JAVA_HOME", "SPARK_HOME", "SPARK_LAUNCHER_OPTS", "SPARK_SUBMIT_OPTS")


class Newcomer:
    """A folder and an empty virtual environment. Installing links the tests' own copy of a package, without a download."""

    def __init__(self, directory: Path) -> None:
        self.folder = directory / "folder"
        self.folder.mkdir()
        prefix = directory / "environment"
        venv.create(prefix, symlinks=True)
        self._scripts = prefix / "bin"
        self._packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(prefix)}))
        self._installed: set[str] = set()
        self.variables = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ} | {
            "PATH": os.pathsep.join([str(self._scripts), os.environ["PATH"]]),
            "SPARK_LOCAL_IP": "127.0.0.1",
        }

    def install_for(self, page: Path) -> None:
        """Follow each `pip install` of a page that begins a line or is quoted in its text."""
        for arguments in re.findall(r"(?m)(?:^|`)pip install ([^`\n]+)", page.read_text(encoding="utf-8")):
            for argument in shlex.split(arguments):
                self.install(re.sub(r"^\.", "jjq", argument))

    def install(self, requirement: str) -> None:
        if requirement in self._installed:
            return
        self._installed.add(requirement)
        wanted = Requirement(requirement)
        package = metadata.distribution(wanted.name)
        for name in {re.split("[/,]", line)[0] for line in package.read_text("RECORD").splitlines()}:
            if name != "__pycache__" and not os.path.lexists(self._packages / name):
                (self._packages / name).symlink_to(package.locate_file(name))
        for entry in package.entry_points.select(group="console_scripts"):
            script = self._scripts / entry.name
            program = f"import {entry.module} as module\nraise SystemExit(module.{entry.attr}())\n"
            script.write_text(f"#!/usr/bin/env python\n{program}")
            script.chmod(0o755)
        for dependency in package.requires or ():
            marker = Requirement(dependency).marker
            if marker is None or any(marker.evaluate({"extra": extra}) for extra in ("", *wanted.extras)):
                self.install(dependency)

    def install_directory(self, directory: Path) -> None:
        """Add packages that were fetched outside the tests' environment."""
        (self._packages / f"{directory.name}.pth").write_text(str(directory))

    def run(self, *command: str | Path) -> str:
        done = subprocess.run(command, cwd=self.folder, env=self.variables, input="", capture_output=True, text=True)
        assert done.returncode == 0, f"{command}\n{done.stderr[-5000:]}"
        return done.stdout

    def follow(self, page: Path, *, with_spark: bool) -> None:
        """Run a page's installs, its Python in a new process, and its shell commands, whose exports stay set."""
        self.install_for(page)
        self.run("python", "-P", examples.__file__, page, *(["--spark"] if with_spark else []))
        for block in examples.blocks(page, "sh"):
            self.run("sh", "-euc", block.code)
            self.variables.update(re.findall(r"(?m)^export (\w+)=(\S+)$", block.code))
