"""A QEMU guest with Debian's kernel, which has the Soft-RoCE driver that most test machines lack.

The guest sees this machine's files read-only and has no network outside itself. Its processor is
emulated, because nested virtualization is rarely available. Downloads are kept in build/guest.
"""

import contextlib
import lzma
import pathlib
import re
import shlex
import shutil
import subprocess

from paths import ROOT

CACHE = ROOT / "build/guest"
KERNEL = "linux-image-6.12-amd64"
UCX = "ucx=1.22"
MODULES = (
    "virtio_pci",
    "9pnet_virtio",
    "9p",
    "crc32_generic",
    "rdma_rxe",
    "dummy",
    "veth",
    "bridge",
    "sch_tbf",
)

INIT = """#!/busybox sh
for module in /modules/*; do /busybox insmod $module; done
/busybox mkdir /host
/busybox mount -t 9p -o trans=virtio,ro,cache=loose,msize=512000 host /host
/busybox mount -t proc proc /host/proc
/busybox mount -t sysfs sys /host/sys
/busybox mount -t devtmpfs dev /host/dev
/busybox mount -t tmpfs run /host/run
export PATH=/usr/sbin:/usr/bin:/sbin:/bin TMPDIR=/run HOME=/run
cd /host
/busybox mount --move . /
/busybox chroot . /bin/bash -ec {script}
echo "guest status: $?"
/busybox poweroff -f
"""


def output(*command, **options):
    return subprocess.check_output(command, text=True, timeout=600, **options)


@contextlib.contextmanager
def removed_on_error(folder):
    try:
        yield
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise


def ucx_with_verbs():
    """Returns the prefix of conda-forge's UCX."""
    prefix = CACHE / "ucx"
    if not prefix.exists():
        with removed_on_error(prefix):
            output("micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", UCX)
    return prefix


def kernel():
    """Returns a folder with the unpacked kernel package."""
    folder = CACHE / "kernel"
    if not folder.exists():
        with removed_on_error(folder):
            folder.mkdir(parents=True)
            package = re.search(r"Depends: (\S+)", output("apt-cache", "depends", KERNEL))[1]
            output("apt-get", "download", package, cwd=folder)
            (archive,) = folder.glob("*.deb")
            output("dpkg", "--extract", archive, folder)
            archive.unlink()
    return folder


def modules_in_load_order():
    files = {f.name.split(".")[0].replace("-", "_"): f for f in kernel().rglob("*.ko.xz")}
    ordered = {}

    def add(name):
        if name in files and name not in ordered:  # the others are built into the kernel
            image = lzma.decompress(files[name].read_bytes())
            for needed in re.search(rb"\0depends=([^\0]*)", image)[1].decode().split(","):
                add(needed.replace("-", "_"))
            ordered[name] = image

    for name in MODULES:
        add(name)
    return ordered.values()


def initramfs(script, folder):
    tree = folder / "tree"
    (tree / "modules").mkdir(parents=True)
    for number, image in enumerate(modules_in_load_order()):
        (tree / f"modules/{number:02}.ko").write_bytes(image)
    shutil.copy("/bin/busybox", tree)
    (tree / "init").write_text(INIT.format(script=shlex.quote(script)))
    (tree / "init").chmod(0o755)
    output("sh", "-c", "find . | ./busybox cpio -o -H newc > ../initramfs", cwd=tree)
    return folder / "initramfs"


def run(script, folder: pathlib.Path, timeout):
    """Runs a shell script as root in a new guest. Returns the console's text."""
    (image,) = kernel().glob("boot/vmlinuz-*")
    console = folder / "console"
    share = "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"
    command = [
        "qemu-system-x86_64", "-accel", "tcg", "-cpu", "Westmere", "-m", "3G", "-nodefaults",
        "-nic", "none", "-display", "none", "-no-reboot", "-serial", f"file:{console}",
        "-virtfs", share, "-kernel", image, "-initrd", initramfs(script, folder),
        "-append", "console=ttyS0 quiet panic=-1 mitigations=off norandmaps cryptomgr.notests",
    ]  # fmt: skip
    with contextlib.suppress(subprocess.TimeoutExpired):  # the console says how far it came
        subprocess.run(command, stdin=subprocess.DEVNULL, check=True, timeout=timeout)
    return console.read_text(errors="replace")
