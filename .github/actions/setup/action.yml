name: Set up
description: Installs Rust and micromamba. The make targets install everything else.
runs:
  using: composite
  steps:
    - run: rustup toolchain install stable --profile minimal --component clippy,rustfmt && rustup default stable
      shell: bash
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
