#!/usr/bin/env python3
"""Tests the files of `make release`. Requires root.

The archive and the Debian package are each installed in a minimal Debian root file system, in which an unprivileged
user then runs the demo. The Helm chart is rendered, and the wheel is installed in a new virtual environment.
"""

import argparse
import pathlib
import re
import shutil
import sys
import tempfile

from cluster import ROOT, require, run_script
from engine import debian_root, run

# Runs in new namespaces, so the kernel removes the mounts and ends the demo's nodes when the shell exits.
ENTER = """
ip link set lo up
mount --types proc proc "$1/proc"
mount --rbind /dev "$1/dev"
mount --rbind /sys "$1/sys"
exec chroot "$1" env --ignore-environment PATH=/usr/local/bin:/usr/sbin:/usr/bin sh -ec "$2"
"""


def only(directory, pattern):
    found = list(directory.glob(pattern))
    require(len(found) == 1, f"expected one {pattern} in {directory}, found {found}")
    return found[0]


class Debian:
    """A new root file system without network access, with a copy of the file `upload` in /root."""

    def __init__(self, parent, upload):
        self.path = pathlib.Path(tempfile.mkdtemp(dir=parent))
        image = debian_root("clean", "--variant=apt", "--include=adduser,ca-certificates")
        run(["tar", "--extract", "--file", image, "--directory", self.path])
        shutil.copy(upload, self.path / "root")

    def sh(self, script):
        namespaces = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child"]
        return run([*namespaces, "sh", "-ec", ENTER, "enter", self.path, script], timeout=600).stdout.strip()

    def check_installation(self, prefix, version, notices):
        """Checks the files under `prefix`, runs the demo, and returns the number of writes that it verified."""
        for program in ("flotilla", "flotilla-bench"):
            found = self.sh(f"{program} --version")
            require(found == f"{program} {version}", f"expected version {version}, found {found}")
            self.sh(f"test -s {prefix}/share/bash-completion/completions/{program}")
        for unit in ("flotilla", "flotilla-gateway"):
            text = self.sh(f"cat {prefix}/lib/systemd/system/{unit}.service")
            paths = re.findall(r"^(?:ExecStart|EnvironmentFile)=(/\S+)", text, re.MULTILINE)
            require(len(paths) == 2, f"expected a program and its options in {unit}.service, found {paths}")
            self.sh(f"ls {' '.join(paths)}")
        installed = self.path / f".{prefix}/share/doc/flotilla/{notices.name}"
        require(installed.read_bytes() == notices.read_bytes(), f"{installed} differs from {notices}")

        result = self.sh("setpriv --reuid=flotilla --regid=flotilla --clear-groups flotilla demo").splitlines()[-1]
        print(f"the demo from {prefix}/bin: {result}", flush=True)
        verified = re.search(r" verified=([1-9]\d*) lost=0 ", result)
        require(verified, f"the demo ended with {result!r}")
        return int(verified[1])


def install_archive(directory, archive):
    """Runs the commands in the section "Install it" of the archive's README."""
    debian = Debian(directory, archive)
    folder = f"/root/{archive.name.removesuffix('.tar.gz')}"
    readme = debian.sh(f"cd /root; tar -xzf {archive.name}; cat {folder}/README.md")
    commands = re.findall(r"```sh\n(.*?)```", readme.partition("## Install it")[2], re.DOTALL)
    debian.sh(f"cd {folder}\n{''.join(commands)}rm -r {folder}")
    return debian


def install_package(directory, package):
    debian = Debian(directory, package)
    debian.sh(f"dpkg --install /root/{package.name}")
    return debian


def check_wheel(directory, wheel):
    run([sys.executable, "-m", "venv", directory / "venv"])
    run([directory / "venv/bin/pip", "install", wheel])
    run([directory / "venv/bin/python", "-I", "-c", "import flotilla"])


def run_all(arguments, directory):
    directory, release = pathlib.Path(directory).absolute(), arguments.release
    directory.mkdir(parents=True, exist_ok=True)
    version = run([ROOT / "deploy/release/version"]).stdout.strip()

    checked = run(["sha256sum", "--check", "--strict", "SHA256SUMS"], cwd=release).stdout
    files = {path.name for path in release.iterdir()} - {"SHA256SUMS"}
    require(set(re.findall(r"(.+): OK", checked)) == files, f"SHA256SUMS does not cover all of {files}")
    notices = release / "THIRD-PARTY-NOTICES.txt"

    chart = run(["helm", "template", release / f"flotilla-{version}.tgz"]).stdout
    require("kind: StatefulSet" in chart, "the packaged chart renders no StatefulSet")
    check_wheel(directory, only(release, "*.whl"))
    archive = install_archive(directory, only(release, "*.tar.gz")).check_installation("/usr/local", version, notices)
    package = install_package(directory, only(release, "*.deb")).check_installation("/usr", version, notices)
    print(f"result version={version} files={len(files)} archive_verified={archive} package_verified={package}")
    return 0


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--release", type=pathlib.Path, default=ROOT / "bin/release", help="the files to test (default: bin/release)"
    )
    return run_script(parser, run_all, "release")


if __name__ == "__main__":
    sys.exit(main())
