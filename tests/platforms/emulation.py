"""Runs the Python of Debian 14 for ARM under qemu's emulation of a single process, without a binfmt handler.

PyPI lacks five wheels for its 32-bit build. cffi, httptools, msgpack and msgspec are compiled with an unpacked cross
compiler, and PyNaCl comes from Debian.
"""

import os
import re
import shlex
import shutil
import sys
import tarfile
import zipfile

import pytest

from ..e2e.harness.old_releases import ROOT
from .downloads import PYTHON, pip, require, run

PINS = dict(re.findall(r"(?m)^([\w-]+)==(\S+)", (ROOT / "bin/requirements.txt").read_text()))
PLATFORMS = {
    "arm64": ("manylinux_2_34_aarch64", "manylinux_2_28_aarch64", "manylinux2014_aarch64"),
    "armhf": ("manylinux_2_31_armv7l", "manylinux2014_armv7l"),
}
EMULATORS = {"arm64": "qemu-aarch64-static", "armhf": "qemu-arm-static"}
PACKAGES = {
    "arm64": (f"python{PYTHON}", "libstdc++6"),
    "armhf": (
        f"python{PYTHON}",
        "libstdc++6",
        f"libpython{PYTHON}-dev",
        "libc6-dev",
        "libffi-dev",
        "python3-nacl",
    ),
}
FROM_DEBIAN = ("pynacl",)
COMPILED = {
    "cffi": {"src/c/_cffi_backend.c": None},
    "httptools": {
        "httptools/parser/parser.c": "vendor/llhttp/src/*.c",
        "httptools/parser/url_parser.c": "vendor/http-parser/http_parser.c",
    },
    "msgpack": {"msgpack/_cmsgpack.c": None},
    "msgspec": {"src/msgspec/_core.c": None},
}
"""For each package, the source of each extension module, and a pattern for the vendored sources that it links."""
TARGET = "arm-linux-gnueabihf"


def emulated_python(downloads, architecture, program, product):
    """Write the script `program`, which runs a Python for a Debian architecture that imports from `product`.

    The script is also that Python's `sys.executable`, so the processes that a daemon starts are emulated too.
    """
    if os.uname().machine != "x86_64":
        pytest.skip("the emulators and the cross compiler are chosen for x86-64")
    root = downloads.debian_root("forky", PACKAGES[architecture], architecture=architecture)
    emulator = downloads.tools("qemu-user-static") / "usr/bin" / EMULATORS[architecture]
    prefix = downloads.kept(
        f"python-{architecture}", (root.name, PINS), lambda it: install(downloads, architecture, root, it)
    )
    command = (
        *("env", f"PYTHONHOME={prefix}", f"PYTHONPATH={product}:{prefix}/packages"),
        *(emulator, "-L", root / "usr", "-0", program, root / f"usr/bin/python{PYTHON}"),
    )
    program.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    program.chmod(0o755)
    return program


def install(downloads, architecture, root, prefix):
    """Fill `prefix` with the standard library and peernode's dependencies."""
    shutil.copytree(root / f"usr/lib/python{PYTHON}", prefix / f"lib/python{PYTHON}", symlinks=True)
    packages, lacking = prefix / "packages", (*FROM_DEBIAN, *COMPILED) if architecture == "armhf" else ()
    wanted = [f"{name}=={version}" for name, version in PINS.items() if name not in lacking]
    for wheel in downloads.wheels(PYTHON, PLATFORMS[architecture], *wanted).glob("*.whl"):
        unpack(wheel, packages)
    if lacking:
        shutil.copytree(root / "usr/lib/python3/dist-packages", packages, symlinks=True, dirs_exist_ok=True)
        for name in COMPILED:
            cross_compile(downloads, root, name, packages)
    compile_bytecode(prefix)


def cross_compile(downloads, root, name, packages):
    """Build a package with extension modules from its source distribution."""
    sources = packages.parent / "sources"
    pip("download", "--no-deps", f"--no-binary={name}", "--dest", sources, f"{name}=={PINS[name]}")
    with tarfile.open(sources / f"{name}-{PINS[name]}.tar.gz") as archive:
        archive.extractall(sources)
    project, tools = sources / f"{name}-{PINS[name]}", cross_compiler(downloads)
    includes = (project, project / "vendor/llhttp/include", project / "vendor/http-parser")
    for module, vendored in COMPILED[name].items():
        source = project / module
        run(
            *(
                tools / f"usr/bin/{TARGET}-gcc",
                f"--sysroot={root}",
                "-shared",
                "-fPIC",
                "-nostdlib",
                "-DNDEBUG",
                "-D_TIME_BITS=64",  # as in Debian 14's own compiler
                "-D_FILE_OFFSET_BITS=64",
            ),
            *(f"-I{root}/usr/include/{it}" for it in (f"python{PYTHON}", TARGET, "")),
            *(f"-I{it}" for it in includes),
            *(
                source,
                *(project.glob(vendored) if vendored else ()),
                *([root / f"usr/lib/{TARGET}/libffi.so"] if name == "cffi" else []),
                "-lgcc",
                "-o",
                source.with_suffix(".so"),
            ),
            env=os.environ | {"LD_LIBRARY_PATH": f"{tools}/usr/lib/x86_64-linux-gnu"},
        )
    if name == "cffi":  # its users need only this module, which is in no package
        shutil.copy(source.with_suffix(".so"), packages)
    else:
        shutil.copytree(next(it for it in source.parents if it.name == name), packages / name)
    shutil.rmtree(sources)


def cross_compiler(downloads):
    """Return a directory with gcc for armhf, and the libraries that it needs beyond those of every Debian."""
    require("apt-cache")
    needed = run("apt-cache", "depends", "--recurse", "--important", f"gcc-{TARGET}").splitlines()
    pattern = re.compile(
        rf"[\w.-]+-{TARGET}|libgcc-\d+-dev-armhf-cross|lib(isl|mpc|mpfr|jansson|binutils|sframe)\d*"
    )
    return downloads.tools(*sorted({f"gcc-{TARGET}", *filter(pattern.fullmatch, needed)}))


def unpack(wheel, directory):
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(directory)


def compile_bytecode(directory):
    """Compile natively if the versions match. Otherwise the emulated Python does so on import, far more slowly."""
    if sys.version.startswith(f"{PYTHON}."):
        run(sys.executable, "-m", "compileall", "-q", "-x", r"/_?tests?/|/psycopg/|/lib2to3/", directory)
