"""Adds a program to a wheel, as the command `star`. Prints the wheel's path, whose platform tag may have changed.

python3 add-program.py WHEEL PROGRAM deflate|store
"""

import base64
import hashlib
import re
import stat
import subprocess
import sys
import zipfile
from pathlib import Path

wheel, program = Path(sys.argv[1]), Path(sys.argv[2])
method = {"deflate": zipfile.ZIP_DEFLATED, "store": zipfile.ZIP_STORED}[sys.argv[3]]
name, version, python, abi, platform = wheel.stem.split("-")
with zipfile.ZipFile(wheel) as archive:
    files = {entry.filename: (archive.read(entry), entry.external_attr) for entry in archive.infolist()}

# The ELF header has the CPU architecture at these bytes.
code = program.read_bytes()
module = files["starstore/_native.abi3.so"][0]
if (code[:6], code[18:20]) != (module[:6], module[18:20]):
    sys.exit(f"error: {program} is not a compiled program for the CPU of {wheel.name}")

# maturin chose the platform tag for the module alone. The program may need a newer glibc, or other libraries.
needs = subprocess.check_output(["readelf", "--dynamic", "--version-info", "--wide", program], text=True)
glibc = max(map(int, re.findall(r"GLIBC_2\.(\d+)", needs)), default=0)
libraries = re.findall(r"\(NEEDED\).*\[(.+)\]", needs)
if tag := re.search(r"manylinux_2_(\d+)_(\w+)", platform):
    if not all(re.match(r"ld-linux|ld64\.|lib(c|m|dl|rt|util|pthread|gcc_s)\.so", library) for library in libraries):
        platform = f"linux_{tag[2]}"
    elif glibc > int(tag[1]):
        platform = f"manylinux_2_{glibc}_{tag[2]}"

info = f"{name}-{version}.dist-info"
regular = (stat.S_IFREG | 0o644) << 16
lines = [line for line in files[f"{info}/WHEEL"][0].decode().splitlines() if line and not line.startswith("Tag:")]
lines += [f"Tag: {python}-{abi}-{one}" for one in platform.split(".")]
files[f"{info}/WHEEL"] = ("\n".join([*lines, ""]).encode(), regular)
files = {f"{name}-{version}.data/scripts/star": (code, (stat.S_IFREG | 0o755) << 16), **files}
del files[f"{info}/RECORD"]
record = ""
for path, (content, _) in files.items():
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    record += f"{path},sha256={digest},{len(content)}\n"
files[f"{info}/RECORD"] = (f"{record}{info}/RECORD,,\n".encode(), regular)

partial = wheel.with_suffix(".partial")
with zipfile.ZipFile(partial, "w") as archive:
    for path, (content, attributes) in files.items():
        entry = zipfile.ZipInfo(path)
        entry.external_attr = attributes
        archive.writestr(entry, content, method)
wheel.unlink()
print(partial.rename(wheel.with_name(f"{name}-{version}-{python}-{abi}-{platform}.whl")))
