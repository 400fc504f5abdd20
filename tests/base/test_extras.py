"""The advice to install an extra works outside a checkout."""

import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from jjq.base.extras import install_advice

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))
EXTRAS = PROJECT["project"]["optional-dependencies"]


def advised_arguments(*extras):
    return shlex.split(install_advice(*extras).partition("pip install")[2])


@pytest.mark.parametrize("extra", ["delta", "postgres", "protobuf", "server", "spark"])
def test_advice_names_the_packages_of_the_extra(extra):
    assert set(map(Requirement, advised_arguments(extra))) == set(map(Requirement, EXTRAS[extra]))


@pytest.mark.exhaustive
def test_pip_accepts_the_advice_in_another_directory(tmp_path):
    command = [sys.executable, "-m", "pip", "install", "--dry-run", "--no-index", *advised_arguments("server", "delta")]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
