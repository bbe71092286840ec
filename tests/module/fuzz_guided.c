/* The module with libFuzzer in it, for fuzz_guided.py: `FUZZ flag…` runs it in the server's thread, and ends the server.
 *
 * An input is a program on an empty database, of steps of STEP bytes each, so that a changed byte leaves the other steps as
 * they are. A step writes to a key of the queue whatever it likes, or is a command of the module's own table. Small bytes
 * choose what a caller would say, large ones any key, any word, a long text or raw bytes. The module's blocks are malloc's,
 * so that the sanitizer knows their ends, and an input may have one refused.
 *
 * Findings: what a sanitizer or the server falls over, a block that outlives its command, an error after a write. Nobody
 * waits here, and nothing is replicated: the other fuzzers see to that. */
#include <signal.h>
#include <stdlib.h>

#define RedisModule_OnLoad emq_on_load
#include "emq.c" /* for its table */
#undef RedisModule_OnLoad

int LLVMFuzzerRunDriver(int *argc, char ***argv, int (*run_input)(const uint8_t *bytes, size_t count));

/* Only what the module does guides the search. */
#pragma clang attribute push(__attribute__((no_sanitize("coverage"))), apply_to = function)

#define BASE "emq:{q}:"
#define PICK(list, byte) (list)[(byte) % (sizeof(list) / sizeof *(list))]
enum { STEP = 24, PARTS_MAX = 256, FLAGS_MAX = 32, REPLY_ERROR = 1, ODD = 224 };

static const char *const IDS[] = {"JOB0", "JOB1", "JOB2", "JOB3", "JOB4", "JOB5", "JOB\r\n\xff", "x"};
static const char *const GROUPS[] = {"", "a", "b", "c"};
static const char *const PLACES[] = {"pending", "active", "schedule", "dead", "lanes", "ring", "wake", "paused",
                                     "fresh_next", "gactive", "glimit", "gweight", "meta", "rota", "watch",
                                     "flow:outbox", "metrics:completed", "metrics:failed"};
static const char *const HANGERS[] = {":dependencies", ":processed", ":failed", ":unsuccessful", ":result", ":logs"};
static const char *const FIELDS[] = {"attempts", "state", "payload", "group", "max_attempts", "unspent", "lapsed",
                                     "parent", "parent_queue", "parent_policy", "watchers", "count", "concurrency",
                                     "paused", "flat", "turn", "left", "a", "b", "c"};
static const char *const PLAIN[] = {"1", "", "2", "0", "3", "100", "1000", "ids"};
static const char *const WORDS[] = {"-1", "01", "1.5", "inf", "-inf", "1001", "99999999999999", "9007199254740991",
                                    "9223372036854775807", "9223372036854775808", "beat", "id", "q", "me you", "1 1",
                                    "1 99999999999999", "pending", "active", "dead", "awaiting_children", "emq:{", BASE};
static const size_t LENGTHS[] = {64, 65, 5000, 65536, 65537};

static RedisModuleCtx *server;

/* ---- what the module does to the server ---------------------------------------------------------------------------*/

static long blocks, writes, refused_in;
static int (*signal_modified)(RedisModuleCtx *ctx, RedisModuleString *name);

static void *try_alloc(size_t bytes) {
    if (--refused_in == 0) return NULL;
    blocks++;
    return malloc(bytes);
}

static void free_block(void *block) {
    blocks -= block != NULL;
    free(block);
}

static int count_write(RedisModuleCtx *ctx, RedisModuleString *name) {
    writes++;
    return signal_modified(ctx, name);
}

/* ---- from bytes to words ------------------------------------------------------------------------------------------*/

struct step {
    const uint8_t *bytes;
    size_t read, count;
    char id[256], group[256];
    RedisModuleString *parts[PARTS_MAX];
};

/* A step that needs more bytes than it has reads them again. */
static unsigned next(struct step *step) { return step->bytes[step->read++ % STEP]; }

/* So that what is made of it is about as long as the module's buffers on the stack. */
static void lengthen(struct step *step, char *name) {
    size_t len = 232 + next(step) % 16, has = strlen(name);
    memset(name + has, 'n', len - has);
    name[len] = '\0';
}

static void choose_job(struct step *step) {
    unsigned byte = next(step);
    strcpy(step->id, PICK(IDS, byte));
    strcpy(step->group, PICK(GROUPS, byte / 8));
    if (byte >= ODD) lengthen(step, next(step) < 192 ? step->id : step->group);
}

static void say_bytes(struct step *step, const void *at, size_t len) {
    if (step->count < PARTS_MAX) step->parts[step->count++] = RedisModule_CreateString(NULL, at, len);
}

static void say(struct step *step, const char *text) { say_bytes(step, text, strlen(text)); }

static void say_below(struct step *step, const char *infix, const char *name, const char *suffix) {
    char key[320];
    snprintf(key, sizeof key, BASE "%s%s%s", infix, name, suffix);
    say(step, key);
}

static void say_key(struct step *step, const char *name) {
    if (strcmp(name, "job") == 0) say_below(step, "job:", step->id, "");
    else if (strcmp(name, "lane") == 0) say_below(step, "g:", step->group, ":pending");
    else say_below(step, "", strcmp(name, "base") == 0 ? "" : name, "");
}

static void say_any_key(struct step *step) {
    unsigned byte = next(step);
    if (byte < 96) say_key(step, byte < 72 ? "job" : "lane");
    else if (byte < 128) say_below(step, "job:", step->id, PICK(HANGERS, byte));
    else say_key(step, PICK(PLACES, byte));
}

static void say_anything(struct step *step) {
    static char filler[65537] = "JOB";
    unsigned byte = next(step);
    if (byte < 64) say(step, PICK(PLAIN, byte));
    else if (byte < 112) say(step, PICK(IDS, byte));
    else if (byte < 144) say(step, PICK(GROUPS, byte));
    else if (byte < 208) say(step, PICK(WORDS, byte));
    else if (byte < 224) say_any_key(step);
    else if (byte < 240) say_bytes(step, filler, PICK(LENGTHS, byte));
    else say_bytes(step, step->bytes + STEP - byte % 8, byte % 8);
}

/* One for each of the names, up to a group in braces. */
static void say_arguments(struct step *step, const char *names) {
    for (; *names != '\0' && *names != '{'; names += strcspn(names, " "), names += strspn(names, " ")) {
        unsigned byte = next(step);
        if (byte >= ODD) say_anything(step);
        else if (strncmp(names, "id", 2) == 0) say(step, step->id);
        else if (strncmp(names, "token", 5) == 0 && byte < 160) say(step, "1");
        else if (strncmp(names, "group", 5) == 0) say(step, step->group);
        else say(step, strncmp(names, "base", 4) == 0 ? BASE : PICK(PLAIN, byte));
    }
}

/* ---- steps --------------------------------------------------------------------------------------------------------*/

static void found(const char *command, const char *what) {
    fprintf(stderr, "FINDING: %s %s\n", command, what);
    abort();
}

/* Sends what was said. */
static void send(struct step *step, const char *command) {
    writes = 0;
    RedisModuleCallReply *reply = RedisModule_Call(server, command, "v", step->parts, step->count);
    if (reply == NULL) found(command, "cannot be called");
    if (blocks != 0) found(command, "has kept a block");
    if (writes != 0 && RedisModule_CallReplyType(reply) == REPLY_ERROR) found(command, "has written, and then refused");
    RedisModule_FreeCallReply(reply);
    while (step->count > 0) RedisModule_FreeString(NULL, step->parts[--step->count]);
}

static void call_module(struct step *step, const struct emq_spec *spec) {
    unsigned shape = next(step), spoiled = next(step), starved = next(step);
    for (unsigned i = 0; spec->keys[i].name != NULL; i++) {
        if (spoiled == ODD + i) say_any_key(step);
        else if (spoiled == ODD + EMQ_KEYS_MAX + i) say_anything(step);
        else say_key(step, spec->keys[i].name);
    }
    say_arguments(step, spec->args);
    for (unsigned jobs = spec->step > 0 ? shape % (shape < 208 ? 4 : 32) : 0; jobs > 0; jobs--, choose_job(step)) {
        say_arguments(step, strchr(spec->args, '{') + 1);
    }
    if (shape >= ODD + 16) {
        say(step, "BLOCK");
        say_anything(step);
    } else if (shape >= ODD) {
        for (unsigned less = shape - ODD; less > 0 && step->count > 0; less--) {
            RedisModule_FreeString(NULL, step->parts[--step->count]);
        }
    }
    refused_in = (long)starved - ODD;
    send(step, spec->command);
    refused_in = 0;
}

static void write_key(struct step *step, unsigned how) {
    static const char *const commands[] = {"HSET", "HSET", "HSET", "HDEL", "ZADD", "ZADD", "RPUSH", "SADD", "SET", "DEL"};
    const char *command = PICK(commands, how);
    say_any_key(step);
    if (command[0] == 'H') say(step, PICK(FIELDS, next(step)));
    if (command[0] == 'Z') say_anything(step);
    say_anything(step);
    send(step, command);
}

/* In so many of 256 cases: mostly the value that a caller would write. */
static void may_set(struct step *step, unsigned cases, const char *key, const char *field, const char *value) {
    if (next(step) >= cases) return;
    say_key(step, key);
    say(step, field);
    if (next(step) >= ODD) say_anything(step);
    else say(step, value);
    send(step, "HSET");
}

static void may_add_group(struct step *step, unsigned cases, const char *command, const char *key) {
    if (next(step) >= cases) return;
    say_key(step, key);
    say(step, step->group);
    send(step, command);
}

static void put_job(struct step *step, unsigned place, bool is_tried) {
    bool is_flat = step->group[0] == '\0';
    const char *places[] = {is_flat ? "pending" : "lane", "active", "schedule", "active", "lane", "pending"};
    const char *row[] = {"state", "pending", "payload", "p", "attempts", is_tried ? "1" : "0", "group", step->group};
    say_key(step, "job");
    for (int at = 0; at < (is_flat ? 6 : 8); at++) say(step, row[at]);
    send(step, "HSET");
    say_key(step, PICK(places, place));
    say(step, "0");
    say(step, step->id);
    send(step, "ZADD");
}

/* Single writes hardly ever add up to a job of a flow, a lane with its settings, or a crowd: each is a step. */
static void write_job(struct step *step) {
    const char *parent = PICK(IDS, next(step));
    unsigned place = next(step);
    put_job(step, place, place < 192);
    may_set(step, 128, "job", "parent", parent);
    may_set(step, 96, "job", "parent_policy", "id");
    may_set(step, 48, "job", "parent_queue", "other");
    may_set(step, 96, "job", "max_attempts", "1");
    may_set(step, 64, "job", "watchers", "me you");
    may_set(step, 32, "job", "unspent", "1");
    may_set(step, 32, "job", "lapsed", "1");
    strcpy(step->id, parent);
    may_set(step, 128, "job", "state", "awaiting_children");
    may_set(step, 128, "job", "attempts", "0");
    say_below(step, "job:", parent, ":dependencies");
    say(step, PICK(PLAIN, next(step)));
    send(step, "SET");
}

static void write_lane(struct step *step) {
    may_add_group(step, 224, "RPUSH", "ring");
    may_add_group(step, 32, "SADD", "paused");
    may_add_group(step, 96, "SADD", "fresh_next");
    may_set(step, 64, "glimit", step->group, "2");
    may_set(step, 64, "gactive", step->group, "1");
    may_set(step, 96, "gweight", step->group, "3");
    may_set(step, 48, "meta", "concurrency", "3");
    may_set(step, 8, "meta", "paused", "1");
}

static void write_crowd(struct step *step) {
    unsigned place = next(step), jobs = next(step) % 128, tried = next(step) % 128;
    bool is_spread = next(step) >= ODD;
    for (unsigned i = 0; i < jobs; i++) {
        snprintf(step->id, sizeof step->id, "JOB2%03u", i);
        if (is_spread) snprintf(step->group, sizeof step->group, "g%u", i);
        put_job(step, place, i < tried);
        if (is_spread || i == 0) may_add_group(step, 224, "RPUSH", "ring");
    }
}

static int run_input(const uint8_t *bytes, size_t count) {
    struct step step = {0};
    int crowds = 0;
    say(&step, "SYNC");
    send(&step, "FLUSHDB");
    for (; count >= STEP; bytes += STEP, count -= STEP) {
        step.bytes = bytes;
        step.read = 0;
        unsigned what = next(&step);
        choose_job(&step);
        if (what < 8 * COMMANDS) call_module(&step, &PICK(SPECS, what));
        else if (what < 192) write_job(&step);
        else if (what < 212) write_lane(&step);
        else if (what == 212 && crowds++ == 0) write_crowd(&step); /* once, since it is slow */
        else write_key(&step, what);
    }
    return 0;
}

/* ---- in the server ------------------------------------------------------------------------------------------------*/

static int fuzz(RedisModuleCtx *ctx, RedisModuleString **argv, int argc) {
    static const int signals[] = {SIGABRT, SIGALRM, SIGBUS, SIGFPE, SIGILL, SIGINT, SIGSEGV, SIGTERM};
    char *words[FLAGS_MAX + 1] = {0}, **flags = words;
    if (argc > FLAGS_MAX) found("FUZZ", "has too many flags");
    for (int i = 0; i < argc; i++) words[i] = (char *)emq_text_of(argv[i]).at;
    /* libFuzzer takes no signal from who has it, and then keeps no input of a crash. */
    for (size_t i = 0; i < sizeof signals / sizeof *signals; i++) signal(signals[i], SIG_DFL);
    server = ctx;
    signal_modified = RedisModule_SignalModifiedKey;
    RedisModule_SignalModifiedKey = count_write;
    RedisModule_TryAlloc = try_alloc;
    RedisModule_Free = free_block;
    exit(LLVMFuzzerRunDriver(&argc, &flags, run_input));
}

__attribute__((visibility("default"))) int RedisModule_OnLoad(RedisModuleCtx *ctx, RedisModuleString **argv, int argc);

int RedisModule_OnLoad(RedisModuleCtx *ctx, RedisModuleString **argv, int argc) {
    if (emq_on_load(ctx, argv, argc) != REDISMODULE_OK) return REDISMODULE_ERR;
    return RedisModule_CreateCommand(ctx, "FUZZ", fuzz, "write", 0, 0, 0);
}

#pragma clang attribute pop
