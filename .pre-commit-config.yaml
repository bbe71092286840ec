# The hooks use the versions pinned in pyproject.toml. Run `make lint` once to install them.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format
        language: system
        types: [python]
      - id: stylua
        name: format the Lua
        entry: .venv/bin/python -m tools.lint_lua --format
        language: system
        types: [lua]
        pass_filenames: false
      - id: generate-sync
        name: generate the sync client
        entry: .venv/bin/python tools/generate_sync.py
        language: system
        files: ^src/echomq/.*[/_](aio|sync)\.py$
        pass_filenames: false
