"""Generate the CRD from the Python types, and the plain manifest from the chart.

`make manifests` writes them and tests/tools checks them. Without Helm, the check uses a digest
of the chart that is stored in the manifest.
"""

import argparse
import hashlib
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

from tools.crd import build_crd, field_validations

ROOT = Path(__file__).parents[1]
CHART = ROOT / "charts" / "raftkv-operator"
CRD_IN_CHART = CHART / "files" / "raftkvclusters.yaml"
KNOWN_FIELDS = CHART / "files" / "known-fields.yaml"
CRD = ROOT / "manifests" / "crd.yaml"
INSTALL = ROOT / "manifests" / "install.yaml"

NAMESPACE = "raftkv-system"
OLDEST_KUBERNETES = "1.29.0"
_DIGEST_MARK = "# Digest of the chart's sources: "


def crd_yaml() -> str:
    return _generated(build_crd())


def known_fields_yaml() -> str:
    return _generated(list(field_validations()))


def _generated(value: object) -> str:
    text = yaml.safe_dump(value, sort_keys=False, width=100)
    return (
        "# Generated from operator/raftkv_operator/model by `make manifests`. Do not edit.\n" + text
    )


def chart_digest() -> str:
    """Return a hash of every file that the rendered chart depends on."""
    digest = hashlib.sha256()
    sources = sorted(path for path in CHART.rglob("*") if path.is_file())
    for path in sources:
        digest.update(f"{path.relative_to(CHART)}\0".encode())
        digest.update(path.read_bytes())
    return digest.hexdigest()


def stored_digest() -> str:
    """Return the digest that manifests/install.yaml was rendered from."""
    for line in INSTALL.read_text().splitlines():
        if line.startswith(_DIGEST_MARK):
            return line.removeprefix(_DIGEST_MARK)
    return ""


def has_helm() -> bool:
    """Return whether the chart can be rendered here."""
    return shutil.which("helm") is not None


def render_chart(*options: str, release: str = "raftkv") -> str:
    """Run `helm template`."""
    command = ["helm", "template", release, str(CHART), "--namespace", NAMESPACE, *options]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout  # noqa: S603


def install_yaml() -> str:
    """Return the plain manifest: the namespace, then the rendered chart, as one file to apply."""
    namespace: dict[str, Any] = {
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {
            "name": NAMESPACE,
            "labels": {"pod-security.kubernetes.io/enforce": "restricted"},
        },
    }
    chart = render_chart("--kube-version", OLDEST_KUBERNETES)
    documents = [namespace, *(item for item in yaml.safe_load_all(chart) if item)]
    for item in documents:
        labels = item["metadata"].get("labels", {})
        if labels.get("app.kubernetes.io/managed-by") == "Helm":
            labels["app.kubernetes.io/managed-by"] = "kubectl"
        template = item.get("spec", {}).get("template", {}).get("metadata", {}).get("labels", {})
        if "app.kubernetes.io/managed-by" in template:
            template["app.kubernetes.io/managed-by"] = "kubectl"
    body = yaml.safe_dump_all(documents, sort_keys=False, width=100, explicit_start=True)
    return (
        "# charts/raftkv-operator with its default values, rendered by `make manifests`.\n"
        f"{_DIGEST_MARK}{chart_digest()}\n{body}"
    )


def main() -> int:
    """Write the files, or list those that are out of date."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--write", action="store_true", help="write instead of comparing")
    is_writing = parser.parse_args().write
    CRD_IN_CHART.parent.mkdir(exist_ok=True)
    generated = {CRD_IN_CHART: crd_yaml(), CRD: crd_yaml(), KNOWN_FIELDS: known_fields_yaml()}
    outdated = _update(generated, is_writing=is_writing)
    if not has_helm():
        sys.stderr.write("helm is not installed: manifests/install.yaml was left as it is\n")
        return 1
    outdated += _update({INSTALL: install_yaml()}, is_writing=is_writing)
    for path in outdated:
        sys.stdout.write(f"{path.relative_to(ROOT)} {'written' if is_writing else 'differs'}\n")
    return int(bool(outdated) and not is_writing)


def _update(contents: dict[Path, str], *, is_writing: bool) -> list[Path]:
    outdated = [
        path for path, text in contents.items() if not path.exists() or path.read_text() != text
    ]
    if is_writing:
        for path in outdated:
            path.write_text(contents[path])
    return outdated


if __name__ == "__main__":
    sys.exit(main())
