"""Boots blank Debian machines, on which tests install foglearn's .deb packages. It needs root.

Each machine is a chroot that runs its own systemd in separate namespaces, on an isolated network. Its file system is an
overlay on a base image in build/chroots. A base has no Python installed, but has already downloaded the packages that
foglearn's depend on.
"""

from __future__ import annotations

import contextlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import psutil
import pytest

from fog_common.compat.version import version
from support.paths import ROOT

BASES_DIR: Final = ROOT / "build/chroots"
NATIVE_ARCH: Final = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), "")
SUITES: Final = {"3.11": "bookworm", "3.13": "trixie"}
"""Maps a version of Python to the Debian release that ships it."""
USER: Final = "ada"
PROCESSOR: Final = "cortex-a72"
"""The processor that qemu emulates: that of a Raspberry Pi 4, without the later instructions."""
ENVIRONMENT: Final = {
    "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
    "DEBIAN_FRONTEND": "noninteractive",
    "LANG": "C.UTF-8",
    "QEMU_CPU": PROCESSOR,
}
TIMEOUT_S: Final = 1800.0
BINFMT: Final = Path("/proc/sys/fs/binfmt_misc")
PREPARE_SCRIPT: Final = f"""
apt-get update -q && apt-get install -yq --download-only python3 mosquitto
useradd --create-home --shell /bin/bash {USER} && echo '{USER} ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/{USER}
echo 'APT::Get::Assume-Yes "true";' > /etc/apt/apt.conf.d/yes
: > /etc/machine-id && : > /etc/resolv.conf
"""
BOOT_SCRIPT: Final = """
echo $$ > "$GROUP/cgroup.procs"
mount --bind "$GROUPS_ROOT" /sys/fs/cgroup
mount -t tmpfs none /run
mount -t overlay -o "lowerdir=$BASE,upperdir=upper,workdir=work" none root
exec systemd-nspawn --boot --directory root --machine "$NAME" --register=no --keep-unit --console=read-only --resolv-conf=off \
    --network-bridge=lan --setenv=QEMU_CPU -- "systemd.setenv=QEMU_CPU=$QEMU_CPU"
"""


def debs(arch: str = NATIVE_ARCH, python: str = "3.11") -> list[Path]:
    """Return the .deb files that `make packages` has built, or skip the test if there are none."""
    pattern = re.sub(r"\.dev\d+", "~dev*", version())
    files = sorted((ROOT / f"dist/{arch}-python{python}").glob(f"*_{pattern}_*.deb"))
    if not files:
        pytest.skip(f"no packages for {arch}; run `make packages ARCH={arch} PY={python}`")
    return files


def require_programs(**packages: str) -> None:
    """Skip the test unless it runs as root and these programs are installed.

    Each keyword is a program, with `_` in place of `-`, and its value is the Debian package that provides it.
    """
    if os.geteuid() != 0:
        pytest.skip("chroots and namespaces need root")
    missing = sorted({package for program, package in packages.items() if not shutil.which(program.replace("_", "-"))})
    if missing:
        pytest.skip(f"needs: apt install {' '.join(missing)}")


def require_emulation() -> None:
    """Register qemu for arm64 programs, as the package qemu-user-static does at boot, or else skip the test."""
    if NATIVE_ARCH == "arm64" or (BINFMT / "qemu-aarch64").exists():
        return
    require_programs(qemu_aarch64_static="qemu-user-static")
    try:
        if not (BINFMT / "register").exists():
            subprocess.run(["mount", "-t", "binfmt_misc", "none", BINFMT], check=True, capture_output=True)
        if not (BINFMT / "qemu-aarch64").exists():
            (BINFMT / "register").write_text(Path("/usr/lib/binfmt.d/qemu-aarch64.conf").read_text().strip())
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"binfmt_misc is not available, so that arm64 programs cannot run: {error}")


def base_chroot(arch: str, python: str) -> Path:
    """Return the folder of a base image. If it is missing, build it from this computer's Debian mirror."""
    folder = BASES_DIR / f"{SUITES[python]}-{arch}"
    if not folder.exists():
        draft = folder.with_suffix(".new")
        shutil.rmtree(draft, ignore_errors=True)
        draft.mkdir(parents=True)
        private = ["unshare", "--mount", "--pid", "--fork", "--mount-proc"]  # No mount and no process outlives a step.
        options = ["--foreign", f"--arch={arch}", "--variant=minbase", "--include=systemd,systemd-sysv,dbus,sudo"]
        subprocess.run(
            [*private, "debootstrap", *options, SUITES[python], draft, *_mirror()],
            check=True,
            stdout=subprocess.DEVNULL,
        )
        for script in ("/debootstrap/debootstrap --second-stage", PREPARE_SCRIPT):
            subprocess.run(
                [*private, "chroot", draft, "sh", "-ec", script],
                check=True,
                stdout=subprocess.DEVNULL,
                env=_with_proxies(),
            )
        draft.rename(folder)
    return folder


def _mirror() -> list[str]:
    """Return the URL of apt's Debian mirror as a list of one item, or an empty list to let debootstrap choose."""
    command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()[:1]


def _with_proxies() -> dict[str, str]:
    return ENVIRONMENT | {name: value for name, value in os.environ.items() if name.endswith("_proxy")}


def wait_until(predicate: Callable[[], object], description: str, timeout_s: float = 300.0) -> None:
    end = time.monotonic() + timeout_s
    while not predicate():
        assert time.monotonic() < end, f"no {description} within {timeout_s:.0f} s"
        time.sleep(0.2)


class DebianMachine:
    """A booted machine. `pid` is the process id of its systemd, as seen from outside."""

    def __init__(self, name: str, pid: int) -> None:
        self.name = name
        self._pid = pid
        self.root = Path(f"/proc/{pid}/root")
        """The machine's root folder. Absolute symbolic links in it resolve to files outside the machine."""

    def call(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script as root on the machine, and return the result even if it fails."""
        command = [
            "nsenter",
            "--target",
            str(self._pid),
            "--mount",
            "--uts",
            "--ipc",
            "--net",
            "--pid",
            "sh",
            "-ec",
            script,
        ]
        return subprocess.run(
            command,
            capture_output=True,
            text=True,
            check=False,
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            timeout=TIMEOUT_S,
        )

    def run(self, script: str) -> str:
        """Run a shell script that must succeed, and return its standard output."""
        result = self.call(script)
        assert result.returncode == 0, (
            f"{self.name}: {script}\n{result.stdout}{result.stderr}\n{self.call('journalctl -n 40 -o cat').stdout}"
        )
        return result.stdout

    def run_as_user(self, line: str) -> str:
        """Run a command as the machine's ordinary user, in that user's home folder."""
        return self.run(f"runuser --login {USER} --command {shlex.quote(line)}")

    def copy_to_home(self, files: list[Path]) -> None:
        """Copy files to the user's home folder."""
        for file in files:
            shutil.copy(file, self.root / "home" / USER)

    def property(self, unit: str, name: str) -> str:
        return self.run(f"systemctl show --value --property {name} {unit}").strip()


class Lan:
    """A bridge that connects machines, inside a network namespace that has no route to the outside."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        script = "ip link add lan type bridge && ip link set lan up && echo && exec cat"
        self._holder = stack.enter_context(
            subprocess.Popen(["unshare", "--net", "sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        if not (self._holder.stdout and self._holder.stdout.readline()):
            pytest.skip("no bridge can be made in a network namespace here")

    def boot(self, name: str, address: str, lower: Path) -> DebianMachine:
        """Boot a blank machine on the base image `lower`. It is killed when the network is closed."""
        folder = self._folder / name
        for part in ("upper/etc", "work", "root"):
            (folder / part).mkdir(parents=True)
        (folder / "upper/etc/hostname").write_text(f"{name}\n")
        (folder / "upper/etc/hosts").write_text(f"127.0.0.1 localhost {name}\n")
        self._stack.callback(shutil.rmtree, folder)
        groups = next((part.mountpoint for part in psutil.disk_partitions(all=True) if part.fstype == "cgroup2"), None)
        if groups is None:
            pytest.skip("the machines' systemd needs cgroup2")
        group = Path(groups, f"foglearn-test-{os.getpid()}-{name}")
        group.mkdir()
        self._stack.callback(_remove_group, group)
        environment = ENVIRONMENT | {"GROUP": str(group), "GROUPS_ROOT": groups, "BASE": str(lower), "NAME": name}
        command = [
            "setpriv",
            "--pdeathsig",
            "KILL",
            "nsenter",
            f"--net=/proc/{self._holder.pid}/ns/net",
            "unshare",
            "--mount",
            "sh",
            "-ec",
            BOOT_SCRIPT,
        ]
        with open(self._folder / f"{name}.log", "wb") as log:
            process = subprocess.Popen(
                command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._stack.callback(_kill_machine, process)
        wait_until(lambda: process.poll() is not None or _systemd_pid(process), f"systemd on {name}")
        assert process.poll() is None, (self._folder / f"{name}.log").read_text(errors="replace")
        pid = _systemd_pid(process)
        machine = DebianMachine(name, pid)
        wait_until(
            lambda: machine.call("systemctl is-system-running").stdout.strip() in {"running", "degraded"},
            f"end of the boot of {name}",
        )
        script = f"ip address add {address}/24 dev host0 && ip link set host0 up"
        subprocess.run(["nsenter", "--target", str(pid), "--net", "sh", "-c", script], check=True)
        return machine


@contextlib.contextmanager
def lan(folder: Path) -> Iterator[Lan]:
    require_programs(debootstrap="debootstrap", systemd_nspawn="systemd-container", ip="iproute2")
    with contextlib.ExitStack() as stack:
        yield Lan(folder, stack)


def _systemd_pid(nspawn: subprocess.Popen[bytes]) -> int:
    """Return the process id of the machine's systemd, or 0 if it has not started yet."""
    with contextlib.suppress(psutil.Error, OSError):
        for child in psutil.Process(nspawn.pid).children():
            if Path(f"/proc/{child.pid}/root/run/systemd/system").exists():
                return child.pid
    return 0


def _kill_machine(nspawn: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(psutil.Error):
        for child in psutil.Process(nspawn.pid).children():
            child.kill()
    nspawn.wait()


def _remove_group(group: Path) -> None:
    """Remove a cgroup once all its processes have ended."""
    wait_until(lambda: "populated 0" in (group / "cgroup.events").read_text(), f"end of the processes in {group}")
    for folder, _, _ in os.walk(group, topdown=False):
        os.rmdir(folder)
