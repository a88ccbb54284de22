"""image_sbom.py ARCHITECTURE VERSION: prints the default image's Debian packages and CA list as CycloneDX 1.5."""

import hashlib
import importlib.metadata
import json
import sys
from urllib.parse import quote

from image_base import Package, packages_of, select


def component(package: Package) -> dict[str, object]:
    version, architecture = str(package.fields["Version"]), package.fields["Architecture"]
    purl = f"pkg:deb/debian/{package.name}@{quote(version, safe=':')}?arch={architecture}&distro=debian-12"
    return {
        "type": "library",
        "name": package.name,
        "version": version,
        "purl": purl,
        "bom-ref": purl,
        "hashes": [{"alg": "SHA-256", "content": hashlib.sha256(package.path.read_bytes()).hexdigest()}],
        "properties": [{"name": "source", "value": package.fields.get("Source", package.name)}],
    }


def ca_list() -> dict[str, object]:
    return {
        "type": "data",
        "name": "certifi",
        "version": importlib.metadata.version("certifi"),
        "purl": "pkg:pypi/certifi",
        "licenses": [{"expression": "MPL-2.0"}],
    }


def main(architecture: str, version: str) -> None:
    bom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "container", "name": "lictor", "version": version}},
        "components": [*map(component, packages_of(select(architecture))), ca_list()],
    }
    print(json.dumps(bom, indent=1, sort_keys=True))


if __name__ == "__main__":
    main(*sys.argv[1:])
