"""The notices of what Rust's toolchain links. It ships none for its C libraries, so those come from zig's copies."""

import html
import re
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

from components import BUILDS, PROJECT, name_of
from crates import Crate
from notice_file import Notice

# zig itself links nothing. It contributes only the headers of these libraries and of LLVM.
ZIG = Path(sysconfig.get_path("platlib"), "ziglang/lib")
C_LIBRARIES = {
    "musl": ["libc/musl/COPYRIGHT"],
    "wasi-libc": [
        "libc/wasi/LICENSE",
        "libc/wasi/LICENSE-MIT",
        "libc/wasi/libc-bottom-half/cloudlibc/LICENSE",
        "libc/wasi/libc-top-half/musl/COPYRIGHT",
    ],
}
# Rust's own list omits these crates of the standard library. lictor's dependencies include other versions of them.
BACKTRACE_CRATES = ["addr2line", "adler2", "memchr", "miniz_oxide", "object"]


def c_library_notices(purl: str) -> list[Notice]:
    return [Notice(purl, (ZIG / path).read_text()) for path in C_LIBRARIES[name_of(purl)]]


def standard_library_notices(purl: str, crates: dict[str, Crate]) -> Iterator[Notice]:
    sysroot = Path(subprocess.check_output(["rustc", "--print", "sysroot"], text=True, cwd=PROJECT).strip())
    documents = sysroot / "share/doc/rust"
    own, *dependencies = (documents / "COPYRIGHT-library.html").read_text().split("<h3>")
    lines = re.findall(r"<b>(?:File/Directory|License|Copyright):.*", own)
    yield Notice(purl, html.unescape(re.sub("<.*?>", "", "\n".join(lines))))
    yield Notice(purl, (PROJECT / "LICENSE").read_text())
    yield Notice(purl, (documents / "licenses/Unicode-3.0.txt").read_text())
    yield Notice(purl, (ZIG / "libunwind/LICENSE.TXT").read_text(), "(LLVM's libunwind and compiler-rt)")
    yield Notice(purl, (ZIG / C_LIBRARIES["musl"][0]).read_text(), "(the math functions of compiler-builtins)")
    for dependency in dependencies:
        name = re.findall(r" ([\w-]+?)-\d+\.", dependency)[0]
        library = f"lib{name.replace('-', '_')}-*.rlib"
        if any(any((sysroot / "lib/rustlib" / target / "lib").glob(library)) for target in BUILDS):
            if mit := re.search(r"<code>LICENSE-MIT</code>.*?<pre>(.*?)</pre>", dependency, re.DOTALL):
                yield Notice(purl, html.unescape(mit[1]), f"({name})")
            elif " OR Apache-2.0" in dependency:
                yield Notice(purl, (PROJECT / "LICENSE").read_text(), f"({name})")
            else:
                sys.exit(f"the standard library's crate {name} has no license text: add a source for it to {__file__}")
    by_name = {crate.name: crate for crate in crates.values()}
    for name in BACKTRACE_CRATES:
        yield from (Notice(purl, text, f"({name})") for text in by_name[name].license_texts())
