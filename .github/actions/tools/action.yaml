# Only Docker, conda and the browsers come from the runner's image, which is why workflows name its
# version. The scripts in .ci/ install the rest with apt and micromamba.
name: tools
description: Install Python, Go, micromamba, kind, kubectl and Helm.

runs:
  using: composite
  steps:
    # Not in the runner's home, which the user that runs the tests cannot read.
    - shell: bash
      run: |
        sudo "$CONDA/bin/conda" create -q -y -p /opt/tools --override-channels -c conda-forge \
          micromamba kubernetes-kind kubernetes-client kubernetes-helm
        echo /opt/tools/bin >> "$GITHUB_PATH"
    - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
      with:
        python-version-file: .python-version
    - uses: actions/setup-go@d8cbb8045d7f43706b9177cceb36c1f91a6644d5 # v7.1.0
      with:
        go-version-file: tests/compatibility/robustness/go.mod
        cache: false
