# A release of JAX can break us without a commit of ours.
name: Newest JAX

on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  core:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.x"
      # flax stays out, since it may hold JAX back.
      - run: python -m pip install ".[graphs]" pytest chex hypothesis flatbuffers
      - run: python -c "import jax; jax.print_environment_info()"
      - name: Run the tests that `.ci/run --all` repeats on the newest JAX
        run: >-
          python -m pytest -q -m ""
          tests/{_tracing,nodes,channels,runner,distributed}
          tests/test_{derivatives,graphs,strategies,topology}.py
          tests/hypergradients/test_{contract,implicit,unrolled}.py
          tests/algorithms/test_{descent,methods}.py
          tests/integration/test_arithmetic.py
