# Runs ruff on the files of each commit: pip install pre-commit && pre-commit install
# The version is that of tests/constraints.txt, so that `make lint` agrees.
repos:
  - repo: local
    hooks:
      - &ruff
        id: ruff-check
        name: ruff check
        entry: ruff check --fix --force-exclude
        language: python
        additional_dependencies: [ruff==0.17.8]
        types_or: [python, jupyter]
      - <<: *ruff
        id: ruff-format
        name: ruff format
        entry: ruff format --force-exclude
