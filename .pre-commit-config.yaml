# The checks of `make lint`, with the tools in .venv, so that constraints.txt is the only list of versions.
# `make lint` creates .venv, and `pre-commit install` turns these hooks on.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: private-imports
        name: no private imports
        entry: .venv/bin/ruff check --preview --select PLC2701 --force-exclude
        language: system
        files: ^paceline/.*\.py$
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        files: ^(paceline/|pyproject\.toml$)
        pass_filenames: false
      - id: import-rules
        name: import rules
        entry: .venv/bin/lint-imports
        language: system
        files: ^(paceline/|pyproject\.toml$)
        pass_filenames: false
      - id: generated-docs
        name: generated docs are current
        entry: .venv/bin/python -m docs.make --check
        language: system
        pass_filenames: false
