# Every target installs what it needs into .venv. Requires Python 3.14 or later; choose one with PYTHON=/path/to/python.
#
#   make demo          process thousands of real files with two workers, killing one of them
#   make test          lint, type-check and run the fast tests against the built wheel
#   make pytest        run selected tests on the source tree, without rebuilding the wheel (ARGS=tests/unit)
#   make lint          check the Python, the Lua, the import contracts and the generated files
#   make format        format the Python and the Lua
#   make types         type-check the tests and tools too
#   make test-fast     run only the tests of `make test`, without the linters and mypy
#   make test-slow     run the tests that start processes or take long
#   make test-servers  run the server-dependent tests on other Valkey and Redis versions
#   make test-browser  run the tests of the dashboard, the site and examples/saas (needs Chromium and PostgreSQL)
#   make test-postgres run the tests of Django and examples/saas that need PostgreSQL, which must be installed
#   make test-databases run the outbox tests on PostgreSQL and MariaDB, which must be installed
#   make test-prometheus run the tests that need Prometheus and promtool, which must be installed
#   make test-celery   run Celery's own task, canvas and inspect tests on echomq and on stock Celery (ARGS=--deterministic)
#   make test-old-celery run our Celery tests on an older Celery (CELERY=5.4)
#   make test-django6  run the Django tests on Django 6 (needs PostgreSQL)
#   make test-torch    run the code of the models guide with torch and transformers (downloads several GB)
#   make test-lowest   run smoke tests on the lowest declared version of each dependency
#   make test-newest-python run test-fast on Python 3.15, which it finds or installs
#   make test-windows  run tests/windows with Python for Windows under Wine (needs x86-64 Linux and micromamba)
#   make test-upgrade  run the last release's examples on this tree, and finish every release's stored work (needs the Git history and PostgreSQL)
#   make test-all      run all that CI only samples, the extended tests and every chaos scenario, with new seeds (needs Chromium and PostgreSQL)
#   make test-long     run long property tests, repeated worker kills and 10,000 new simulations
#   make simulate      check the guarantees on random deployments in virtual time (ARGS=--help)
#   make chaos         kill, freeze, partition and reshard real deployments under load (ARGS=--help)
#   make soak          run the Django example through faults for 90 minutes (needs PostgreSQL; ARGS=--help)
#   make fuzz          fuzz the native module under sanitizers (SECONDS=120)
#   make coverage      measure the branch coverage of the fast and slow tests
#   make docs          build the documentation site into site/
#   make dist          build and check the sdist and the wheel in dist/ (MODULE=no for the pure wheel)
#   make generate      regenerate the sync client and the list of the public API
#   make budgets       check that the cost of a job or an idle worker has not risen (needs valgrind; ARGS=--help)
#   make bench         compare echomq with other queues, time every feature, and update docs/benchmarks.md
#   make bench-page    only redraw that page's tables from the results saved in bench/
#   make bench-others  run the remaining scripts in bench/, which only print their results
#   make clean         delete the environment and everything that was built
#   make help          print this list

# An activated .venv is skipped, because it cannot be recreated with its own interpreter.
PYTHON ?= $(shell PATH="$(subst $(CURDIR)/.venv/bin:,,$(PATH))"; for v in $$(cat .python-version) 3.15 3; do command -v python$$v && break; done)
VENV ?= .venv
SECONDS ?= 120
FUZZ_SEED ?= $(shell date +%s)
# How often the test servers forget their scripts. Compiling them again is costly, so only CI and test-all do it often.
FLUSH_HZ ?= 1
CELERY ?= 5.4
MODULE := require
WINDOWS_PYTHON ?= 3.14
WINDOWS := build/windows-$(WINDOWS_PYTHON)
RELEASE := build/release
BIN := $(VENV)/bin
INSTALL := $(BIN)/uv pip install --quiet --python $(BIN)/python
SOURCES := $(shell find src module/src module/Makefile -not -path '*/__pycache__*' -not -path '*/static/vendor/*' -type f)
CODE := src tests tools bench examples hatch_build.py
GENERATORS := generate_sync module_version public_api
PYTEST := -m pytest -n auto --dist worksteal --script-flush-hz=$(FLUSH_HZ)
# Imports the test modules without collecting their tests, so that parallel processes do not each compile them.
COMPILE_TESTS := $(BIN)/pytest --collect-only -o python_functions= -o python_classes= --ignore tests/browser > /dev/null
NEWEST_MAKE = python="$$(tools/find_python.sh 3.15)" && $(MAKE) VENV=build/newest-python PYTHON="$$python"
# Named after the interpreter, so that the environment is recreated when PYTHON changes.
CREATED := $(VENV)/created-by-$(subst /,-,$(PYTHON))
DEV := $(VENV)/installed $(VENV)/group-dev
EDITING := $(VENV)/installed-once $(VENV)/group-dev
SLOW := $(DEV) $(VENV)/group-models
# Without cached bytecode, every test process compiles the test modules again.
unexport PYTHONDONTWRITEBYTECODE
# The order of a set can decide which example a test draws.
export PYTHONHASHSEED ?= 1
# With a timeout of more than 24 days, the HTTP client of huggingface_hub raises OverflowError when it connects.
ifdef HF_HUB_ETAG_TIMEOUT
export HF_HUB_ETAG_TIMEOUT := $(shell echo $$(( $(HF_HUB_ETAG_TIMEOUT) < 86400 ? $(HF_HUB_ETAG_TIMEOUT) : 86400 )))
endif
# nproc counts the cores that this process may use, unless OpenMP's variables override it. macOS has no nproc.
CORES := $(shell OMP_NUM_THREADS= OMP_THREAD_LIMIT= nproc 2> /dev/null || getconf _NPROCESSORS_ONLN)
# Many tests spend their time waiting, so run two pytest processes per core.
export PYTEST_XDIST_AUTO_NUM_WORKERS ?= $(shell expr 2 \* $(CORES))

.PHONY: demo test test-fast test-slow lint format types pytest test-servers test-browser test-postgres test-databases test-prometheus test-celery test-old-celery django6-env test-django6 test-torch test-lowest compile-tests newest-python-env test-newest-python test-windows test-upgrade test-all test-long simulate chaos soak fuzz coverage docs dist generate budgets bench bench-page bench-others clean help
.NOTPARALLEL:

demo: $(VENV)/installed
	$(BIN)/python -m examples.demo $(ARGS)

# Each step of the set-up uses one core, so they overlap. If the native module does not compile, its tests say so.
test:
	$(MAKE) -C module > /dev/null 2>&1 & $(MAKE) $(VENV)/group-dev && wait
	$(BIN)/mypy src & types=$$!; $(MAKE) $(DEV) && { $(COMPILE_TESTS) & $(MAKE) lint; }; \
		status=$$?; wait $$types || status=1; wait; exit $$status
	$(MAKE) test-fast

# The fast tests rarely wait, and each pytest process has to collect them all, so there are fewer processes.
test-fast: $(DEV)
	$(BIN)/python $(PYTEST) --maxprocesses $$(( $(CORES) * 3 / 2 )) --ignore tests/browser -m "not slow or smoke" $(ARGS)

# pytest exits with 5 when it has collected no test.
compile-tests: $(DEV)
	$(COMPILE_TESTS) || [ $$? -eq 5 ]

test-slow: $(SLOW)
	$(BIN)/python $(PYTEST) -m "slow and not smoke" $(ARGS)

lint: $(DEV)
	$(BIN)/ruff format --check $(CODE)
	$(BIN)/ruff check $(CODE)
	$(BIN)/lint-imports
	$(BIN)/python -m tools.lint_lua
	for name in $(GENERATORS); do $(BIN)/python tools/$$name.py --check || exit 1; done

format: $(EDITING)
	$(BIN)/ruff format $(CODE)
	$(BIN)/python -m tools.lint_lua --format

types: $(DEV)
	$(BIN)/mypy src tests tools

# Runs on the source tree. The wheel only supplies the command and the metadata, so an outdated one will do.
pytest: $(EDITING)
	-@$(MAKE) --silent -C module
	PYTHONPATH="$(CURDIR)/src" $(BIN)/python $(PYTEST) $(ARGS)

test-servers: $(DEV)
	$(BIN)/python -m tools.server_matrix $(ARGS)

# One browser per core: unlike the other tests, these rarely wait.
test-browser: $(DEV) $(VENV)/group-docs
	PYTEST_XDIST_AUTO_NUM_WORKERS=$(CORES) $(BIN)/python $(PYTEST) --browser --postgres tests/browser $(ARGS)

test-postgres: $(DEV)
	$(BIN)/python $(PYTEST) --postgres -m postgres tests/integration/django tests/docs/test_saas_example.py $(ARGS)

test-databases: $(DEV)
	$(BIN)/python $(PYTEST) --postgres --mariadb --extended -m "postgres or mariadb or extended" tests/integration/features/transactions $(ARGS)

test-prometheus: $(DEV)
	$(BIN)/python $(PYTEST) --prometheus -m prometheus tests/integration/prometheus $(ARGS)

test-celery: $(DEV) $(VENV)/group-celery-suite
	@$(BIN)/python -m tests.celery_suite $(ARGS)

# The older packages shadow the installed ones, also in the workers that the tests start.
test-old-celery: $(DEV)
	$(INSTALL) --upgrade --no-deps --target build/celery-$(CELERY) \
		'celery==$(CELERY).*' 'kombu==$(CELERY).*' 'billiard==4.2.*'
	PYTHONPATH="$(abspath build/celery-$(CELERY))" $(BIN)/python $(PYTEST) -W ignore::DeprecationWarning \
		tests/integration/celery $(ARGS)

django6-env:
	$(MAKE) build/django6/installed build/django6/group-django6 VENV=build/django6

test-django6: django6-env
	build/django6/bin/python $(PYTEST) --postgres tests/integration/django -k "not outages" $(ARGS)

# torch has its own environment, so that no other target needs it. One test runs at a time, because a model uses every core.
test-torch:
	$(MAKE) build/torch/installed build/torch/group-torch VENV=build/torch
	build/torch/bin/python -m pytest --extended tests/docs/test_models_page.py $(ARGS)

# Only the package's own requirements are lowered. They use deprecated parts of their newer dependencies.
test-lowest: $(BIN)/uv
	$(BIN)/uv venv --quiet --clear --python $(BIN)/python build/lowest
	$(BIN)/uv pip compile --quiet --python build/lowest --resolution lowest-direct --all-extras pyproject.toml \
		--output-file build/lowest/requirements.txt
	$(BIN)/uv pip install --quiet --python build/lowest --requirements build/lowest/requirements.txt --group lowest \
		--reinstall-package echomq .
	grep ^tests/ tests/lowest.txt > build/lowest/tests.txt
	build/lowest/bin/python $(PYTEST) -W ignore::DeprecationWarning @build/lowest/tests.txt $(ARGS)

newest-python-env:
	$(NEWEST_MAKE) compile-tests

test-newest-python: newest-python-env
	$(NEWEST_MAKE) test-fast

# Only wheels are accepted, because few Windows machines have a compiler.
test-windows: $(VENV)/installed $(WINDOWS)/created
	$(INSTALL) --python-platform windows --python-version $(WINDOWS_PYTHON) --only-binary :all: \
		--target $(WINDOWS)/python/Lib/site-packages --requirements pyproject.toml --extra all --group windows
	$(BIN)/python -m tests.windows.wine $(WINDOWS) $(ARGS)

$(WINDOWS)/created:
	tools/install_wine.sh "$(abspath $(WINDOWS))/python" $(WINDOWS_PYTHON)
	@touch $@

test-upgrade: $(SLOW)
	$(BIN)/python -m tests.upgrade.last_release -n auto --dist worksteal $(ARGS)

# The simulations come first, because new seeds are the most likely step to find a fault.
# After fixing such a fault, replay the same batch by passing its first seed, as in START=278528399.
test-all:
	$(MAKE) simulate ARGS="--seeds 2000 $(if $(START),--start $(START))"
	$(MAKE) test types test-slow test-newest-python test-servers test-django6 test-browser test-torch fuzz \
		ARGS="--extended --explore" FLUSH_HZ=50 PYTHONHASHSEED=random
	$(MAKE) test-lowest chaos ARGS=
	$(MAKE) simulate ARGS="--seeds 600 --start 0"

simulate: $(DEV)
	@$(BIN)/python -m tests.simulator $(ARGS)

chaos: $(DEV)
	$(BIN)/python -m tests.chaos $(ARGS)

soak: $(DEV)
	$(BIN)/python -m tests.soak $(ARGS)

test-long: PYTHONHASHSEED = random
test-long: $(DEV)
	$(BIN)/pytest --extended --explore tests/property --hypothesis-profile=long -p no:randomly -o faulthandler_timeout=0
	ECHOMQ_KILLS=20 $(BIN)/pytest --extended --explore tests/faults/worker/test_task_kills.py tests/faults/worker/test_task_outages.py \
		-p no:randomly
	$(BIN)/python tools/repeat_demo.py --times 20
	$(MAKE) simulate ARGS="--seeds 10000"

fuzz: $(DEV)
	$(MAKE) -C module sanitize fail-alloc
	PYTHONPATH=. $(BIN)/python -m tests.fuzz.differential --seed $(FUZZ_SEED) --seconds $$(( $(SECONDS) * 5 / 8 ))
	PYTHONPATH=. $(BIN)/python -m tests.fuzz.guided -seed=$(FUZZ_SEED) --seconds $$(( $(SECONDS) / 8 ))
	PYTHONPATH=. $(BIN)/python -m tests.fuzz.differential --seed $(FUZZ_SEED) --seconds $$(( $(SECONDS) / 4 )) --fail-alloc

coverage: $(SLOW)
	$(BIN)/coverage erase
	$(BIN)/coverage run $(PYTEST) $(ARGS)
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage report

docs: $(VENV)/installed $(VENV)/group-docs
	$(BIN)/python -m tools.site_pages
	PATH="$(abspath $(BIN)):$$PATH" zensical build --clean --strict
	$(BIN)/python tools/search_index.py
	$(BIN)/python -m tools.llms_txt

# The wheel is built from the sdist, so both hold only tracked files.
# auditwheel checks which glibc symbols the native module uses before it applies the manylinux tag.
dist: $(RELEASE)/installed
	rm -rf dist
	ECHOMQ_BUILD_MODULE=$(MODULE) ECHOMQ_BUILD_ASSETS=require $(RELEASE)/bin/python -m build --no-isolation
ifeq ($(shell uname) $(MODULE),Linux require)
	PATH="$(abspath $(RELEASE)/bin):$$PATH" auditwheel repair --wheel-dir dist dist/*-linux_*.whl
	rm dist/*-linux_*.whl
endif
	$(RELEASE)/bin/twine check --strict dist/*

# The release has its own environment, so that only pinned packages take part in the build.
$(RELEASE)/installed: $(BIN)/uv tools/release-requirements.txt
	$(BIN)/uv venv --quiet --clear --python $(BIN)/python $(RELEASE)
	$(BIN)/uv pip sync --quiet --python $(RELEASE) --require-hashes --only-binary :all: tools/release-requirements.txt
	@touch $@

generate: $(EDITING)
	for name in $(GENERATORS); do PYTHONPATH="$(CURDIR)/src" $(BIN)/python tools/$$name.py || exit 1; done

budgets: $(DEV)
	$(BIN)/python -m tools.budgets $(ARGS)

bench: $(DEV) $(VENV)/group-bench
	$(BIN)/python bench/worker.py --save bench/results.json $(ARGS)
	$(BIN)/python bench/features.py --save bench/features.json
	$(MAKE) bench-page

bench-others: $(DEV) $(VENV)/group-bench
	for file in $(filter-out bench/worker.py bench/features.py,$(wildcard bench/*.py)); do $(BIN)/python $$file --json || exit 1; done

bench-page: $(VENV)/group-bench
	cd bench && $(abspath $(BIN))/python -m comparison.page

clean:
	rm -rf $(VENV) build dist site .cache .coverage* .hypothesis .*_cache

help:
	@sed -n '/^$$/q; s/^# \{0,1\}//p' Makefile

$(CREATED):
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || \
		{ echo "echomq needs Python 3.14 or later; set PYTHON=/path/to/python"; exit 1; }
	rm -rf $(VENV)
	$(PYTHON) -m venv $(VENV)
	@touch $@

$(BIN)/uv: $(CREATED) tools/uv-requirements.txt
	$(BIN)/pip install --quiet --require-hashes --only-binary :all: -r tools/uv-requirements.txt
	@touch $@

# With the package's own requirements, mypy need not wait for the wheel.
$(VENV)/group-dev: INSTALL += --requirements pyproject.toml --extra all
$(VENV)/group-%: $(BIN)/uv pyproject.toml
	$(INSTALL) --group $*
	@touch $@

$(VENV)/installed-once: $(BIN)/uv pyproject.toml package-lock.json
	$(MAKE) $(VENV)/installed
	@touch $@

# Not an editable install: the tests should see exactly what the wheel contains.
$(VENV)/installed: $(BIN)/uv $(SOURCES) pyproject.toml hatch_build.py package-lock.json
	$(INSTALL) --reinstall-package echomq ".[all]"
	@touch $@
