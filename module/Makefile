# Builds emq.so beside the sources. The wheel's build hook (hatch_build.py) compiles the same files the same way.
#
#   make           the module; with WERROR=1 what the compiler warns of is an error, as for whoever works on it (.ci/run)
#   make sanitize  with the address and undefined-behaviour sanitizers, for a server that preloads them
#   make starve    likewise, and with memory that is refused now and then (EMQ_STARVE_ONE_IN of the environment)
#   make guided    with the sanitizers and libFuzzer, by clang; tests/fuzz/guided.py finds LIBFUZZER for it
CC ?= cc
WARNINGS = -Wall -Wextra -Wpedantic -Wconversion -Wsign-conversion -Wshadow -Wstrict-prototypes -Wmissing-prototypes \
	-Wpointer-arith -Wwrite-strings -Wundef -Wvla -Wformat=2 $(if $(WERROR),-Werror)
CFLAGS ?= -O2 -g
FLAGS = -std=c11 -fPIC -fvisibility=hidden $(WARNINGS) $(CFLAGS)
SOURCES = $(sort $(wildcard *.c))
HEADERS = $(wildcard *.h)

all: emq.so
	@echo "the module is $(CURDIR)/emq.so"

emq.so: $(SOURCES) $(HEADERS)
	$(CC) $(FLAGS) -shared -o $@ $(SOURCES)

# The rings of the fuzzer are short, so that what is far from the tail begins sooner.
SANITIZED = -O1 -g -fno-omit-frame-pointer -fsanitize=address,undefined -DEMQ_NEAR_TAIL=1 -DEMQ_FEW_LEAVE=1

sanitize: CFLAGS = $(SANITIZED)
sanitize:
	$(CC) $(FLAGS) -shared -o emq-sanitized.so $(SOURCES)

# With next to no memory of its own a command asks for some at every step.
starve: CFLAGS = $(SANITIZED) -DEMQ_STARVE -DEMQ_BAG_FIRST=1 -DEMQ_OWNED_FIRST=1
starve:
	$(CC) $(FLAGS) -shared -o emq-starved.so $(SOURCES)

# The harness includes emq.c. Without -Bsymbolic coverage is told to the idle hooks of the preloaded sanitizer.
# Comparisons are not traced: the bytes of an input choose words, and are not compared themselves.
guided: CFLAGS = $(SANITIZED) -fsanitize=fuzzer-no-link -fno-sanitize-coverage=trace-cmp,stack-depth -shared-libasan \
	-DEMQ_BAG_FIRST=1 -DEMQ_OWNED_FIRST=1
guided:
	clang $(FLAGS) -I. -shared -Wl,-Bsymbolic -o emq-guided.so ../tests/module/fuzz_guided.c \
		$(filter-out emq.c,$(SOURCES)) $(LIBFUZZER) -lstdc++ -lm

clean:
	rm -f *.so

.PHONY: all sanitize starve guided clean
