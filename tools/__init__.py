"""The generators of committed files. No running program imports them, so they are not shipped.

`make reference` runs:

- `cli_reference`: docs/cli.md, from `--help`;
- `http_reference`: docs/http-reference.md, from the OpenAPI document;
- `client_reference`: docs/client-reference.md, from the client's docstrings.

`make manifests` runs `manifests`, which writes the CRD, the chart's list of known fields, and
manifests/install.yaml. `crd` derives the first two from the operator's types, and `crd_amounts`
adds the rules for amounts of CPU, memory and storage.

The tests in tests/tools fail if a file is out of date. The dashboards and alerts are not derived
from other code, so they have their own package, `observability`, which `make dashboards` runs.
"""
