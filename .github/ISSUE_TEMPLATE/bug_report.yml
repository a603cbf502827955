name: Bug report
description: An error, a wrong result, a hang, or a page that disagrees with the code.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: If a run diverges or stalls, read `history.problems()` and `docs/troubleshooting.md` first.
  - type: textarea
    id: behavior
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: script
    attributes:
      label: A short script or command that shows it
      description: Use random data or `dbo.tasks.quadratic` in place of private data.
      render: python
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Its output
      description: Paste the whole traceback. For a wrong result, add `print(history.problems())` or `print(result)`.
      render: text
  - type: textarea
    id: versions
    attributes:
      label: Versions and devices
      description: >-
        Paste the output of
        `python -c "import dbojax, jax, optax; print(dbojax.__version__, optax.__version__); jax.print_environment_info()"`.
        With several processes, name the launcher and their number.
      render: text
    validations:
      required: true
