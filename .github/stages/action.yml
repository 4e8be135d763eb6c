name: Stages
description: Runs stages of .ci/run as root, which some tests need for network namespaces.
inputs:
  stages:
    description: The names of the stages. Without names, all stages run.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v7
      with:
        python-version-file: .python-version
    - uses: mamba-org/setup-micromamba@v3
      with:
        # The stage readme runs it as another user.
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    # Otherwise Ubuntu refuses the sandbox to ordinary users.
    - run: sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
      if: runner.os == 'Linux'
      shell: bash
    # The stage readme runs as another user, who needs the tools in the checkout.
    - run: chmod o+x "$HOME"
      shell: bash
    # The machine has Chrome and its driver. Ubuntu's Chromium is a snap, which cannot see the tests' files.
    - run: sudo env "PATH=$PATH" "PYTHON=$(command -v python)" .ci/run ${{ inputs.stages }}
      shell: bash
